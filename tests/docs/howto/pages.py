"""The commands of a how-to, and a reader who types them one after the other."""

import re
import shlex
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path

from tests.cli.conftest import Outcome

HOWTO = Path(__file__).resolve().parents[3] / "docs/howto"
Cli = Callable[..., Outcome]


def text_of(page: str, since: str = "", until: str = "") -> str:
    """Return the page from the heading ``since`` to the heading ``until``; by default all of it."""
    text = (HOWTO / f"{page}.md").read_text("utf-8")
    start = text.index(f"# {since}\n") if since else 0
    return text[start : text.index(f"# {until}\n") if until else None]


def commands_of(page: str, since: str = "", until: str = "") -> list[str]:
    """Return the arguments of each `dep2p` in the page's blocks for a shell, without prompt, pipes and comment."""
    found: list[str] = []
    for kind, block in re.findall(r"^ *```(\w*)\n(.*?)^ *```", text_of(page, since, until), re.M | re.S):
        if kind in ("", "sh"):
            before = r"\$ " if block.startswith("$") else r" *(?:sudo |.* \| )?"
            found += re.findall(rf"^{before}dep2p (.*?)(?: +[#|] .*)?$", block.replace("\\\n", ""), re.M)
    return found


class HowtoReader:
    """Runs the commands of a page in this process. ``meant`` has the real value of each word that is an example."""

    def __init__(
        self, page: str, cli: Cli, meant: Mapping[str, str] | None = None, *, since: str = "", until: str = ""
    ) -> None:
        self.meant = dict(meant or {})
        self._left = deque(commands_of(page, since, until))
        self._cli = cli

    def take(self, text: str) -> list[str]:
        """Run the commands before the next one with this text, and return the words of that one."""
        self.run_before(text)
        return [self.meant.get(word, word) for word in shlex.split(self._left.popleft())]

    def run_before(self, text: str) -> None:
        assert any(text in line for line in self._left), f"the page has no further command with {text!r}"
        while text not in self._left[0]:
            self.run("")

    def run(self, text: str, *more: str, stdin: str = "", codes: tuple[int, ...] = (0,)) -> Outcome:
        """Run the commands up to the next one with this text, which gets ``more`` arguments."""
        words = self.take(text)
        files: dict[str, Path] = {}
        while len(words) > 2 and words[-2] in ("<", ">"):
            *words, sign, name = words
            files[sign] = Path(name)
        done = self._cli(*words, *more, stdin=files["<"].read_bytes() if "<" in files else stdin.encode())
        print(f"$ dep2p {shlex.join(words)}\n{done.out_bytes[:2_000].decode(errors='replace')}{done.err}")
        assert done.code in codes, done.err
        if ">" in files:
            files[">"].write_bytes(done.out_bytes)
        return done

    def finish(self) -> None:
        while self._left:
            self.run("")
