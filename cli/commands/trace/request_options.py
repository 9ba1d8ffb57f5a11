"""The fields of an analysis request as options of a command, so that each option is written once."""

import dataclasses
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from dep2p.cli.framework.quantities import time_option
from dep2p.spark_analytics.request import AnalysisRequest, RequestOption


def request_options[Command: Callable[..., object]](*names: str, **defaults: object) -> Callable[[Command], Command]:
    """Replace a command's last parameter by the options of these fields; without names, of all.

    ``defaults``: those that differ in this command.
    """

    def decorate(command: Command) -> Command:
        *parameters, _ = inspect.signature(command).parameters.values()
        for field in dataclasses.fields(AnalysisRequest):
            option = field.metadata.get("option")
            if not isinstance(option, RequestOption) or (names and field.name not in names):
                continue
            kind, default = (list[str] | None, None) if field.default == () else (field.type, field.default)
            default = defaults.get(field.name, default)
            command.__annotations__[field.name] = Annotated[kind, _declared(field.name, kind, option)]
            parameters.append(inspect.Parameter(field.name, inspect.Parameter.KEYWORD_ONLY, default=default))
        command.__dict__["__signature__"] = inspect.Signature(parameters)
        return command

    return decorate


def _declared(name: str, kind: object, option: RequestOption) -> object:
    if kind is float and option.metavar == "TIME":
        return time_option(*option.flags(name), help=option.text, min=option.lowest or 0.0)
    info = typer.Option(*option.flags(name), description=option.text, metavar=option.metavar, ge=option.lowest)
    info.parser = Path if kind is Path else None  # spares the import of pydantic
    return info
