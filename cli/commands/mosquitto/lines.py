"""The lines of Mosquitto's configuration, and what has become of each."""

from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct

from dep2p.base.files.bounded_files import read_text
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.acl import first_word

ImportedTable = dict[str, object]


class ConfLine(Struct):
    """An option with its value."""

    place: str
    option: str
    value: str
    is_used: bool = False
    remark: str = ""
    is_fatal: bool = False
    """Whether clients or messages that Mosquitto served stay out until the operator acts on the remark."""
    login_files: ImportedTable = {}
    """For a plugin that only reads a password file or an ACL file: that setting."""

    @property
    def note(self) -> str:
        """The remark with its place. It quotes no value, which may be a password."""
        return f"{self.place}: {self.option}: {self.remark}"


def read_lines(file: Path, *, is_main: bool = True) -> Iterator[ConfLine]:
    """Yield the lines of a file and of the directories that it includes. Raises ``OSError``."""
    for number, text in enumerate(read_text(file).split("\n"), 1):
        line = ConfLine(f"{file}:{number}", *first_word(text))
        if line.option == "include_dir" and is_main:
            for each in sorted(Path(line.value).iterdir(), key=lambda path: (path.name.lower(), path.name)):
                yield from read_lines(each, is_main=False) if each.suffix == ".conf" else ()
        elif line.option and not line.option.startswith("#"):
            yield line


def take(lines: list[ConfLine], *options: str) -> str:
    """Return the last value of an option, and mark its lines as carried over."""
    found = [each for each in lines if each.option in options]
    for each in found:
        if not each.value:
            raise ConfigError(f"{each.place}: {each.option} has no value.")
        each.is_used = True
    return found[-1].value if found else ""


def flag(lines: list[ConfLine], option: str, *, default: bool = False) -> bool:
    """As `take`, for true or false."""
    value = first_word(take(lines, option))[0]
    if value not in ("", "true", "false", "1", "0"):
        raise ConfigError(f"{[each.place for each in lines if each.option == option][-1]}: write true or false.")
    return value in ("true", "1") if value else default


def files(lines: list[ConfLine], keys: dict[str, str]) -> ImportedTable:
    """As `take`, for the paths of several options, each under its key."""
    return {key: (file := take(lines, option)) and str(Path(file).absolute()) for option, key in keys.items()}


def remark_on(lines: list[ConfLine], option: str, text: str, *, is_fatal: bool = False) -> None:
    """Say how an option differs here."""
    for each in lines:
        if each.option == option:
            each.remark, each.is_fatal = text, is_fatal


def leave_out(lines: list[ConfLine], why: str) -> None:
    """Give up a listener, a bridge or a topic, and say so at its first line."""
    for each in lines:
        each.is_used, each.remark, each.is_fatal = True, "", False
    lines[0].remark, lines[0].is_fatal = why, True
