"""Replaces the names that ``type`` statements make by what they stand for. Pure."""

import typing
from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypeAliasType, get_args, get_origin

from dep2p.base.arguments import WrongTypeError


def is_alias(hint: object) -> bool:
    """Whether a hint is the name from a ``type`` statement, with or without arguments."""
    return isinstance(get_origin(hint) or hint, TypeAliasType)


def spelled_out(hint: object) -> Any:
    """Return a hint as it would be written without such names. Within a recursive one, its own name stays.

    So does one whose value has a name in quotes, such as pydantic's ``JsonValue``: only it knows that name's module.
    The fields of a class are left to the library that decodes it. Raises `WrongTypeError`.
    """
    return _spelled_out(hint, {}, ())


def _spelled_out(hint: Any, bound: Mapping[object, object], enclosing: tuple[TypeAliasType, ...]) -> Any:
    """``bound``: the values of type parameters. ``enclosing``: the aliases of whose values the hint is a part."""
    if isinstance(hint, type):  # pydantic makes a class of `Page[T]`, in which Python replaces nothing
        model: Any = hint
        unbound = getattr(model, "__pydantic_generic_metadata__", {}).get("parameters", ())
        return model[*(bound.get(each, each) for each in unbound)] if bound.keys() & unbound else model
    if type(hint) is typing.TypeVar:  # noqa: TID251
        return bound.get(hint, hint)
    origin: Any = get_origin(hint)
    given = get_args(hint)
    if origin is Literal:
        return hint
    if origin is Annotated:
        inner = _spelled_out(given[0], bound, enclosing)
        return hint if inner is given[0] else Annotated[inner, *given[1:]]
    arguments = tuple(_spelled_out(each, bound, enclosing) for each in given)
    if isinstance(alias := origin or hint, TypeAliasType) and alias not in enclosing:
        return _value_of(alias, arguments, (*enclosing, alias))
    return hint if all(new is old for new, old in zip(arguments, given, strict=True)) else origin[arguments]


def _value_of(alias: TypeAliasType, arguments: tuple[object, ...], enclosing: tuple[TypeAliasType, ...]) -> Any:
    try:
        value = alias.__value__
    except Exception as error:  # Python evaluates it only now, and it is arbitrary code
        raise WrongTypeError(
            f"the type {alias} cannot be evaluated ({error}): import or define what it names before its first use, and "
            "not under TYPE_CHECKING"
        ) from None
    if _has_quoted_name(value):
        return alias[arguments] if arguments else alias
    parameters: tuple[Any, ...] = alias.__type_params__
    if any(type(each) is typing.TypeVarTuple for each in parameters):  # noqa: TID251
        return _spelled_out(value[arguments] if arguments else value, {}, enclosing)
    if len(arguments) > len(parameters):
        raise WrongTypeError(f"the type {alias} has {len(parameters)} parameters, and got {len(arguments)} arguments")
    # By the order of the statement: `value[arguments]` would go by their order in the value.
    bound: dict[object, object] = dict(zip(parameters, arguments, strict=False))
    for each in parameters[len(arguments) :]:
        if each.has_default():
            bound[each] = _spelled_out(each.__default__, bound, enclosing)
    return _spelled_out(value, bound, enclosing)


def _has_quoted_name(hint: object) -> bool:
    origin, arguments = get_origin(hint), get_args(hint)
    types = () if origin is Literal else arguments[:1] if origin is Annotated else arguments
    return isinstance(hint, str | typing.ForwardRef) or any(map(_has_quoted_name, types))
