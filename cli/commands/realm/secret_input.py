"""Reads invites and passphrases from a prompt, standard input or a file."""

import os
import sys
import unicodedata
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from shlex import quote
from typing import Final
lazy from getpass import getpass

from dep2p.base.files.bounded_files import UTF16_MARKS, FileTooLargeError, NotTextError, read_bytes, read_text
from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.payloads import cannot_read
from dep2p.errors import RealmFileError
lazy from dep2p.calls.credentials import Realm

_BYTES_MAX: Final = 65_536
_STDIN: Final = "standard input"


def read_passphrase(run: Invocation, file: Path | None) -> str:
    """Read a passphrase without its line end, and warn of characters that its user may not know to be there.

    Those stay in it: realms have been made from such files, and the same file must give the same realm.
    """
    if file is None and sys.stdin.isatty():
        passphrase = getpass("passphrase: ")
        if getpass("repeat passphrase: ") != passphrase:
            raise CliError("the passphrases do not match", "D1001")
    else:
        try:
            passphrase = (_first_line() if file is None else _whole_file(file)).rstrip("\r\n")
        except UnicodeDecodeError, NotTextError:
            remedy = "save the file as UTF-8 without a byte order mark, which would become part of the secret"
            raise CliError(f"{file or _STDIN} is not UTF-8 text", "D6006", tries=(remedy,)) from None
        except OSError as error:
            raise cannot_read(file or _STDIN, error) from None
    if passphrase.strip() and (found := _unseen_in(passphrase)):
        run.warn(
            f"warning: the passphrase has {' and '.join(found)}. That is part of the secret, so the same words without "
            "it give a different realm. If you did not mean that, leave this realm (`dep2p realm leave NAME`), correct "
            "the passphrase (in a file: one line, UTF-8 without BOM) and run this command again"
        )
    return passphrase


def _whole_file(file: Path) -> str:
    # Not `read_text`: without its byte order mark, the same file would give another realm.
    return read_bytes(file).decode().replace("\r\n", "\n").replace("\r", "\n")


def _first_line() -> str:
    line = sys.stdin.buffer.readline(_BYTES_MAX + 1)
    if len(line) > _BYTES_MAX:
        raise FileTooLargeError(_BYTES_MAX)
    if line.startswith(UTF16_MARKS):  # the code page of Windows would take these bytes for a passphrase
        raise NotTextError(1)
    return line.decode(sys.stdin.encoding)


def _unseen_in(passphrase: str) -> list[str]:
    text = passphrase.removeprefix("\ufeff")
    hidden = next((each for each in text if unicodedata.category(each) in ("Cc", "Cf") and not each.isspace()), "")
    found = {
        "a byte order mark (BOM) at its start": text != passphrase,
        "white space at its start": text != text.lstrip(),
        "white space at its end": text != text.rstrip(),
        "several lines": "\n" in text.strip(),
        f"the invisible character U+{ord(hidden or ' '):04X}": bool(hidden),
    }
    return [words for words, is_there in found.items() if is_there]


def read_invite(invite: str | None, file: Path | None) -> str:
    """Return the text of an invite or a realm file, from the argument, the file, a prompt or standard input."""
    if invite is not None and invite != "-":
        if os.path.isfile(invite):  # unlike Path.is_file, it takes a name of any length
            raise CliError(
                "this is a file, not an invite", "D2002", tries=(f"dep2p realm join --file {quote(invite)}",)
            )
        return invite
    if invite is None and file is None and sys.stdin.isatty():
        return _ask_for_invite()
    path = None if file is None or str(file) == "-" else file
    try:
        return read_text(path or sys.stdin.buffer, _BYTES_MAX)
    except FileTooLargeError:
        raise CliError(
            f"the input exceeds {_BYTES_MAX} bytes: this is neither an invite nor a realm file", "D2002"
        ) from None
    except OSError as error:
        raise cannot_read(path or _STDIN, error) from None


def _ask_for_invite() -> str:
    """Read lines until they hold a whole invite. `getpass` reads one, and leaves the others to the shell."""
    text = ""
    with _hidden_typing():
        print("invite (input is hidden): ", end="", file=sys.stderr, flush=True)
        while len(text) <= _BYTES_MAX:
            line = getpass("") if sys.platform == "win32" else sys.stdin.readline(_BYTES_MAX)
            is_blank = not line.strip()
            # One blank line may stand between a sentence and the invite.
            if is_blank and (not text or text.endswith("\n\n") or "invite-v" in text.lower()):
                break
            is_first, text = not text, text + line.strip() + "\n"
            try:
                Realm.from_invite(text)
                break
            except RealmFileError:
                if is_first:
                    print(
                        "\nthe invite is incomplete: paste the rest, or press Enter",
                        end="",
                        file=sys.stderr,
                        flush=True,
                    )
    print(file=sys.stderr)
    return text


@contextmanager
def _hidden_typing() -> Generator[None]:
    if sys.platform == "win32":  # its getpass preserves pending input lines
        yield
        return
    import termios

    before = termios.tcgetattr(sys.stdin)
    hidden = [*before[:3], before[3] & ~termios.ECHO, *before[4:]]
    termios.tcsetattr(sys.stdin, termios.TCSANOW, hidden)
    try:
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, before)  # the rest of a pasted mail must not reach the shell
