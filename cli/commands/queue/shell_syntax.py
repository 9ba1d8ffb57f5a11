"""Finds syntax in the text of ``--exec`` that only a shell would carry out."""

import os
import re
import shlex
from typing import Final

from dep2p.base.system.process import IS_WINDOWS

_TOKEN: Final = r"""(?xs)
    \\. | '[^']*'                       # plain text for a shell too
  | (?P<quoted> "(?:\\.|[^"\\])*" )
  | (?P<syntax>
        && | \|\|? | [<>`*]
      | [;\n](?=\s{0,99}+\S)            # a last semicolon ends the -exec of find
      | (?<=\s)(?:&|~/)
      | \$[({]?[A-Za-z_]\w*\}?
    )
"""
_JOB_VARIABLE: Final = r"\$\{?DEP2P_\w+\}?"
_SCRIPT_OPTION: Final = r"\s-[a-z]*c\s+$"
_HAVE_A_SHELL: Final = ("ssh", "autossh", "dbclient", "rsh", "pdsh", "clush", "adb", "parallel", "watch", "cmd", "wsl")
"""Programs that pass their arguments on to a shell."""


def shell_syntax_warning(text: str) -> str | None:
    """Return a warning if a command line seems to expect a shell. It is no error: a wrapper may evaluate the words."""
    text = text.strip()
    if (syntax := _first_syntax(text)) is None:
        return None
    warning = f"--exec uses no shell, so {syntax!r} is not carried out. If it is an argument, quote it. "
    if syntax == "|" and not IS_WINDOWS:
        warning += "(sh reports only a pipe's last status; `bash -o pipefail -c` reports any failure.) "
    return f"{warning}For a shell, use --exec {_in_a_shell(text)}"


def _first_syntax(text: str) -> str | None:
    for token in re.finditer(_TOKEN, text):
        before = text[: token.start()]
        if any(os.path.basename(word) in _HAVE_A_SHELL for word in before.split()):
            return None
        if token["syntax"]:
            return token["syntax"]
        variable = re.search(_JOB_VARIABLE, token["quoted"] or "")
        if variable and not re.search(_SCRIPT_OPTION, before):
            return variable[0]
    return None


def _in_a_shell(text: str) -> str:
    """Return the value of ``--exec`` that runs ``text`` in a shell, quoted for the user's own shell."""
    if IS_WINDOWS:
        return f'"cmd /c {text}"'
    if re.search(r"""["'$`\\!]""", text):
        return shlex.quote(f"sh -c {shlex.quote(text)}")
    return f"\"sh -c '{text}'\""
