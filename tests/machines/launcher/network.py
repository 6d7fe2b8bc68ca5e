"""An Ethernet switch between the guests. It has no connection to the host's network."""

import contextlib
import selectors
import socket
import threading
from collections.abc import Callable

BUFFER_BYTES = 2 << 20
SO_SNDBUFFORCE = 32


def address(number: int) -> str:
    return f"10.77.0.{number}"


def mac(number: int) -> str:
    return f"52:54:00:77:00:{number:02x}"


class Switch:
    """Forwards frames by the last byte of the MAC address, which is the guest's number."""

    def __init__(self) -> None:
        # Each is called with the sender's number and the frame, on the switch's thread.
        self.observers: list[Callable[[int, bytes], None]] = []
        self._ports: dict[int, socket.socket] = {}
        self._cuts: set[frozenset[bytes]] = set()
        self._selector = selectors.DefaultSelector()
        self._lock = threading.Lock()
        self._closed = False
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def plug(self, number: int) -> socket.socket:
        """Returns the guest's end of a new link, which replaces its previous one."""
        ours, theirs = socket.socketpair(type=socket.SOCK_DGRAM)
        for end in ours, theirs:
            with contextlib.suppress(PermissionError):
                end.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, BUFFER_BYTES)
        ours.setblocking(False)
        with self._lock:
            if old := self._ports.get(number):
                self._selector.unregister(old)
                old.close()
            self._ports[number] = ours
            self._selector.register(ours, selectors.EVENT_READ, number)
        return theirs

    def cut(self, one: str, other: str) -> None:
        """Drops IPv4 packets between two addresses, in both directions."""
        self._cuts.add(frozenset(map(socket.inet_aton, (one, other))))

    def restore(self, one: str, other: str) -> None:
        self._cuts.discard(frozenset(map(socket.inet_aton, (one, other))))

    def close(self) -> None:
        self._closed = True
        self._thread.join()
        self._selector.close()
        for port in self._ports.values():
            port.close()

    def _serve(self) -> None:
        while not self._closed:
            for key, _ in self._selector.select(0.2):
                with self._lock, contextlib.suppress(OSError):
                    self._forward(key.data, self._ports[key.data].recv(65536))

    def _forward(self, sender: int, frame: bytes) -> None:
        for observer in self.observers:
            observer(sender, frame)
        if len(frame) < 14 or (frame[12:14] == b"\x08\x00" and frozenset((frame[26:30], frame[30:34])) in self._cuts):
            return
        for number, port in self._ports.items():
            if number != sender and (frame[0] & 1 or frame[5] == number):
                # The guest may be off, or paused with a full queue.
                with contextlib.suppress(OSError):
                    port.send(frame)
