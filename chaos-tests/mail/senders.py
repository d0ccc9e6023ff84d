"""Many clients that send mail through the VIP until SIGTERM.

    senders.py HOST CLIENTS PAUSE_MS TIMEOUT_S

Client N sends to uN@mail.my.org, and retries each mail until a server replies 250 to its DATA.
Each accepted mail prints a line of JSON: its subject, the server, the number of attempts with an
unknown outcome (sent completely, but no reply), and the number that were refused or never began.
"""
import json
import signal
import smtplib
import sys
import threading
import time

HOST, CLIENTS, PAUSE, TIMEOUT = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]) / 1000, int(sys.argv[4])
# More than any run needs. The limit ends a client that is never stopped.
MAILS_MAX = 500
GIVE_UP = 12 * TIMEOUT

stop = threading.Event()
printing = threading.Lock()
# Block SIGTERM in all threads, so that the main thread can wait for it.
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


class Unknown(Exception):
    """The mail was sent completely, but no reply arrived."""


def attempt(recipient, subject):
    """Sends one mail and returns the name of the server that accepted it."""
    smtp = smtplib.SMTP(timeout=TIMEOUT, local_hostname="client.my.org")
    try:
        code, greeting = smtp.connect(HOST, 25)
        if code != 220:
            raise smtplib.SMTPConnectError(code, greeting)
        server = greeting.split()[0].decode()
        smtp.ehlo_or_helo_if_needed()
        for code, said in (smtp.mail("me@my.org"), smtp.rcpt(recipient)):
            if code != 250:
                raise smtplib.SMTPResponseException(code, said)
        text = f"From: me@my.org\r\nTo: {recipient}\r\nSubject: {subject}\r\n\r\nThe text of {subject}.\r\n"
        smtp.putcmd("data")
        code, said = smtp.getreply()
        if code != 354:
            raise smtplib.SMTPResponseException(code, said)
        try:
            smtp.send(text + ".\r\n")
            code, said = smtp.getreply()
        except (OSError, smtplib.SMTPServerDisconnected) as error:
            raise Unknown from error
        if code != 250:
            raise smtplib.SMTPResponseException(code, said)
        return server
    finally:
        # Close without QUIT, whose failure must not count against a mail that was accepted.
        smtp.close()


def say(**facts):
    with printing:
        print(json.dumps(facts), flush=True)


def client(number):
    sent = 0
    while sent < MAILS_MAX and not stop.is_set():
        subject, recipient = f"mail-{number}-{sent}", f"u{number}@mail.my.org"
        unknown = failed = 0
        by = time.monotonic() + GIVE_UP
        while True:
            try:
                server = attempt(recipient, subject)
                say(subject=subject, server=server, unknown=unknown, failed=failed)
                break
            except Unknown:
                unknown += 1
            except (OSError, smtplib.SMTPException):
                failed += 1
                time.sleep(0.1)
            if time.monotonic() > by:
                say(subject=subject, server=None, unknown=unknown, failed=failed)
                return
        sent += 1
        time.sleep(PAUSE)


threads = [threading.Thread(target=client, args=(number,)) for number in range(1, CLIENTS + 1)]
for thread in threads:
    thread.start()
signal.sigwait([signal.SIGTERM])
stop.set()
for thread in threads:
    thread.join()
