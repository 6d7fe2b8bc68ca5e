"""The environment of one scenario: its directory, guests, network and checks."""

import contextlib
import dataclasses
import shutil
import socketserver
import threading
import time
from pathlib import Path

from . import host, image
from .errors import Failure
from .guest import MOCK_ADDRESS, Guest, Hardware, Platform
from .kernel import Kernel
from .network import Switch


class Lab(contextlib.ExitStack):
    """Leaving the context powers off all guests and stops all servers."""

    def __init__(self, directory: Path, kernel: Kernel, host_root: bool = False) -> None:
        super().__init__()
        self.directory, self.kernel = directory, kernel
        # Guests see this directory as /host, read-only.
        self.share = directory / "share"
        self.passed = self.failed = 0
        shutil.copytree(host.REPOSITORY / "tests/machines/guest", self.share / "guest")
        self.switch = Switch()
        self.callback(self.switch.close)
        root = image.empty_image(directory) if host_root else image.root_image()
        self._platform = Platform(kernel, root, self.share, self.switch, [], host_root)
        self._started = time.monotonic()

    def guest(self, name: str, number: int, hardware: Hardware | None = None) -> Guest:
        """Defines a guest with the address 10.77.0.`number`, without booting it."""
        guest = Guest(self._platform, name, number, self.directory / name, hardware or Hardware())
        self.callback(guest.power_off)
        return guest

    def arm64_guest(self, name: str, number: int, kernel: Kernel, hardware: Hardware) -> Guest:
        """The same on an arm64 `kernel`. It has no lunfs."""
        platform = dataclasses.replace(self._platform, kernel=kernel, root=image.arm64_image())
        guest = Guest(platform, name, number, self.directory / name, hardware)
        self.callback(guest.power_off)
        return guest

    def serve(self, server: socketserver.TCPServer) -> tuple[str, int]:
        """Runs a mock server that is bound to 127.0.0.1. Returns its address for guests that boot afterwards."""
        port = server.socket.getsockname()[1]
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.server_close)
        self.callback(server.shutdown)
        self._platform.mock_ports.append(port)
        return MOCK_ADDRESS, port

    def note(self, text: str) -> None:
        """Prints a step or a measurement."""
        self._print("    ", text)

    def check(self, condition: object, text: str) -> None:
        """Records a check. After a failure the scenario continues, and fails at its end."""
        self.passed += bool(condition)
        self.failed += not condition
        self._print("ok  " if condition else "FAIL", text)

    def require(self, condition: object, text: str) -> None:
        """Records a check that the rest of the scenario depends on."""
        if not condition:
            raise Failure(text)
        self.check(True, text)

    def _print(self, verdict: str, text: str) -> None:
        line = f"{time.strftime('%T', time.gmtime())} {time.monotonic() - self._started:6.1f} {verdict} {text}"
        print(line, flush=True)
        with open(self.directory / "scenario.log", "a") as log:
            print(line, file=log)
