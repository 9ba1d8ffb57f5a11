"""``dep2p completion``: the script that makes the shell complete commands and options."""

import os
from importlib import import_module
from typing import Annotated, Any

import typer

from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import CliError

_SHELLS = ("bash", "zsh", "fish", "powershell", "pwsh")
VARIABLE = "_DEP2P_COMPLETE"
_BASH_SCRIPT = f"""\
_dep2p_completion() {{
    local IFS=$'\\n' rest=$COMP_LINE word words=()
    for word in "${{COMP_WORDS[@]:0:COMP_CWORD+1}}"; do
        if [[ ${{#words[@]}} == 0 || $rest == [[:space:]]* ]]; then words+=("$word"); else words[-1]+=$word; fi
        rest=${{rest#*"$word"}}
    done
    mapfile -t COMPREPLY < <(COMP_WORDS="${{words[*]}}" COMP_CWORD=$((${{#words[@]}} - 1)) {VARIABLE}=complete_bash $1)
    [[ ${{COMPREPLY[0]}} ]] && COMPREPLY=("${{COMPREPLY[@]#"${{words[-1]%"$2"}}"}}") || COMPREPLY=()
}}

complete -o default -F _dep2p_completion dep2p"""
"""Bash splits a word at a colon or an equals sign, and Typer's script passes the pieces on. This one joins them, and
answers with the piece that bash replaces."""

ShellArgument = Annotated[
    str | None, typer.Argument(description=f"{', '.join(_SHELLS)}; by default the shell in use.", metavar="[SHELL]")
]


def _shell(given: str | None) -> str:
    shell = given or os.path.basename(os.environ.get("SHELL", ""))
    if shell not in _SHELLS:
        found = f"{shell!r} is not one of" if shell else "cannot detect the shell; name one of"
        raise CliError(f"{found} {', '.join(_SHELLS)}", "D1001", tries=("dep2p completion show bash",))
    return shell


def _typer_completion() -> Any:
    # By name, since Typer does not export these two for type checkers.
    return import_module("typer.completion")


def prepare() -> None:
    """Make Typer know its shells; needed when the shell asks for completions."""
    _typer_completion().completion_init()


def _script(shell: str) -> str:
    if shell == "bash":
        return _BASH_SCRIPT
    return str(_typer_completion().get_completion_script(prog_name="dep2p", complete_var=VARIABLE, shell=shell))


def show_completion(run: Invocation, shell: ShellArgument = None) -> None:
    """Print the completion script, for manual installation."""
    name = _shell(shell)
    script = _script(name)
    if run.json:
        run.emit({"shell": name, "script": script})
    else:
        run.print(script)


def install_completion(run: Invocation, shell: ShellArgument = None) -> None:
    """Install the completion script for the current user."""
    name, path = _typer_completion().install(shell=_shell(shell), prog_name="dep2p", complete_var=VARIABLE)
    if name == "bash":
        path.write_text(_BASH_SCRIPT, encoding="utf-8")
    if run.json:
        run.emit({"shell": name, "path": str(path)})
    else:
        run.say(f"installed for {name} in {path}; it takes effect in a new terminal")


def register(app: typer.Typer) -> None:
    """Add the group ``completion``."""
    sub = group(app, "completion", "Complete commands and options in the shell.")
    command(sub, "show", examples=[("dep2p completion show bash", "prints the script")])(show_completion)
    command(sub, "install", examples=[("dep2p completion install", "for the shell in use")])(install_completion)
