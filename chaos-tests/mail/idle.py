"""Keeps IMAP sessions in IDLE (RFC 2177) until SIGTERM, then sends NOOP. Prints JSON events.

    idle.py HOST USER SESSIONS
"""
import imaplib
import json
import signal
import sys
import threading

HOST, USER, SESSIONS = sys.argv[1], sys.argv[2], int(sys.argv[3])
printing = threading.Lock()
# Block SIGTERM in all threads, so that the main thread can wait for it.
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def say(**facts):
    with printing:
        print(json.dumps(facts), flush=True)


def wait(number, session):
    try:
        while True:
            line = session.readline()
            if not line:
                say(session=number, event="closed")
                return
            if line.startswith(b"idle1 OK"):
                session.send(b"noop1 NOOP\r\n")
            if line.startswith(b"noop1 OK"):
                say(session=number, event="answered")
                return
            words = line.split()
            if len(words) == 3 and words[2] == b"EXISTS":
                say(session=number, event="exists", count=int(words[1]))
    except (OSError, imaplib.IMAP4.error) as error:
        say(session=number, event="closed", why=str(error))


sessions, threads = [], []
# Open the sessions one at a time, so that round robin spreads them over the servers.
for number in range(SESSIONS):
    session = imaplib.IMAP4(HOST, 143, timeout=30)
    server = session.welcome.decode().split("] ")[-1].split()[0]
    session.login(USER, "secret")
    session.select("INBOX", readonly=True)
    session.send(b"idle1 IDLE\r\n")
    assert session.readline().startswith(b"+"), "no IDLE"
    session.sock.settimeout(None)
    say(session=number, event="idle", server=server)
    sessions.append(session)
    threads.append(threading.Thread(target=wait, args=(number, session), daemon=True))
    threads[-1].start()
signal.sigwait([signal.SIGTERM])
for session in sessions:
    try:
        session.send(b"DONE\r\n")
    except OSError:
        pass  # The session's thread has already reported the error.
for thread in threads:
    thread.join(10)
