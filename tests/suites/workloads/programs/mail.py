"""Two Dovecot servers deliver to and read one Maildir: mail.py WORK MAILS SETTINGS DIRECTORY DIRECTORY"""

import imaplib
import os
import pwd
import smtplib
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

WORK, MAILS, SETTINGS, ROOTS = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4:]
NODES = range(len(ROOTS))
IMAP_PORT, LMTP_PORT = 8143, 8024
RESCAN_SECONDS = 3
WAIT_SECONDS = 300
USER = pwd.getpwnam("nobody")
ERRORS = WORK / "errors"


def start(node):
    settings = WORK / f"dovecot{node}.conf"
    settings.write_text(f"""
        base_dir = {WORK}/run{node}
        state_dir = {WORK}/state{node}
        instance_name = node{node}
        log_path = {ERRORS}
        info_log_path = /dev/null
        ssl = no
        listen = 127.0.0.1
        protocols = imap lmtp
        mail_location = maildir:~/Maildir
        {SETTINGS}
        passdb {{
          driver = static
          args = password=test
        }}
        userdb {{
          driver = static
          args = uid={USER.pw_uid} gid={USER.pw_gid} home={ROOTS[node]}/mail
        }}
        service lmtp {{
          inet_listener lmtp {{
            port = {LMTP_PORT + node}
          }}
        }}
        service imap-login {{
          inet_listener imap {{
            port = {IMAP_PORT + node}
          }}
        }}
    """)
    return subprocess.Popen(["dovecot", "-F", "-c", settings])


def wait_for(port):
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        assert time.monotonic() < deadline, f"nothing listens on port {port}"
        time.sleep(0.1)


def must(reply):
    assert reply[0] == "OK", reply
    return reply[1]


def open_inbox(node):
    imap = imaplib.IMAP4("127.0.0.1", IMAP_PORT + node, timeout=WAIT_SECONDS)
    imap.login("box", "test")
    must(imap.select())
    return imap


def body(number):
    return f"line of mail {number}\r\n" * 200


def find(reader, number):
    """Dovecot misses a mail that arrives while it scans the directory, until it repeats the scan two seconds later."""
    deadline = time.monotonic() + RESCAN_SECONDS
    while True:
        is_last = time.monotonic() >= deadline
        must(reader.noop())
        uids = must(reader.uid("search", "unseen", "subject", f'"<{number}>"'))[0].split()
        if uids or is_last:
            (uid,) = uids
            return uid
        time.sleep(0.1)


def work(node):
    """Delivers this node's mails, and reads each through the other server."""
    reader = open_inbox(1 - node)
    with smtplib.LMTP("127.0.0.1", LMTP_PORT + node, "client", timeout=WAIT_SECONDS) as lmtp:
        for number in range(node, MAILS, len(NODES)):
            lmtp.sendmail("sender@example.org", "box", f"Subject: <{number}>\r\n\r\n{body(number)}")
            uid = find(reader, number)
            # The server also reports the flags that the other session has changed.
            (text,) = (part[1] for part in must(reader.uid("fetch", uid, "(body[text])")) if isinstance(part, tuple))
            assert text.decode() == body(number), number
    reader.logout()


os.mkdir(f"{ROOTS[0]}/mail")
os.chown(f"{ROOTS[0]}/mail", USER.pw_uid, USER.pw_gid)
ERRORS.touch()
servers = [start(node) for node in NODES]
try:
    for node in NODES:
        wait_for(IMAP_PORT + node)
        wait_for(LMTP_PORT + node)
    open_inbox(0).logout()
    with ThreadPoolExecutor() as threads:
        list(threads.map(work, NODES))
    for node in NODES:
        inbox = open_inbox(node)
        counts = [len(must(inbox.search(None, which))[0].split()) for which in ("all", "seen")]
        assert counts == [MAILS, MAILS], f"node {node} has {counts} mails and read mails"
        inbox.logout()
    assert not ERRORS.read_text()
finally:
    print(ERRORS.read_text()[-2000:], end="")
    for server in servers:
        server.terminate()
        server.wait()
print(f"{MAILS} mails delivered and read")
