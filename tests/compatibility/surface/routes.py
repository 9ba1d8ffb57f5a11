"""The routes of the control API, with the fields of their requests and answers."""

import ast
import inspect
import json
import re

from dep2p.daemon.api.app import all_routes
from dep2p.daemon.api.openapi.document import openapi_document
from tests.compatibility.surface.checkout import (
    table_rows,
    tree,
)


def reachable(function, seen):
    """The syntax trees of a handler and of the functions of its module that it calls."""
    if inspect.isfunction(function) and function not in seen:
        seen.add(function)
        for node in tree(function.__module__).body:
            if getattr(node, "name", "") == function.__name__:
                yield node
                for call in (n for n in ast.walk(node) if isinstance(n, ast.Call)):
                    other = function.__globals__.get(getattr(call.func, "id", ""))
                    if inspect.isfunction(other) and other.__module__ == function.__module__:
                        # A function whose optional `fields` this call leaves out reads none.
                        left_out = list(inspect.signature(other).parameters)[len(call.args) + len(call.keywords) :]
                        if "fields" not in left_out:
                            yield from reachable(other, seen)


def handler_fields(action):
    """(names that it reads from `fields` or `query`, all texts in its source)."""
    read, texts = set(), set()
    implied = {"payload": ("data", "encoding"), "headers": ("headers",), "name": ("name",), "peer": ("peer",)}
    for node in (n for function in reachable(action, set()) for n in ast.walk(function)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            texts.add(node.value)
        elif isinstance(node, ast.Call) and getattr(getattr(node.func, "value", None), "id", "") in ("fields", "query"):
            first = node.args[0] if node.args else None
            named = isinstance(first, ast.Constant) and isinstance(first.value, str)
            if node.func.attr not in ("wrong", "get"):
                read |= {first.value} if named else set(implied.get(node.func.attr, ()))
    return read, texts


def schema_fields(schema, components, seen):
    """The names of all properties at any depth."""
    if isinstance(schema, list):
        return set().union(*(schema_fields(each, components, seen) for each in schema))
    if not isinstance(schema, dict):
        return set()
    if isinstance(schema.get("$ref"), str):
        name = schema["$ref"].rpartition("/")[2]
        return set() if name in seen else schema_fields(components[name], components, seen | {name})
    inner = [*schema.get("properties", {}).values(), *(v for k, v in schema.items() if k != "properties")]
    return set(schema.get("properties", ())) | schema_fields(inner, components, seen)


def dump_routes():
    routes = all_routes()
    openapi = json.loads(openapi_document(routes))
    documented = {}
    for _, cells in table_rows("control-api.md"):
        if match := re.match(r"`((?:GET|POST|DELETE) /[^`?]*)", cells[0]):
            objects = " ".join(re.findall(r"`(\{.*?\})`", cells[-1]))
            documented.setdefault(match[1], set()).update(re.findall(r'(?<!: )"(\w+)"', objects))
    entries, texts = {}, {}
    for route in routes:
        method, path = route.name.split(" ")
        takes, named = handler_fields(route.action)
        gives, needs = documented.get(route.name, set()), set()
        if operation := openapi["paths"].get(path, {}).get(method.lower()):
            components = openapi["components"]["schemas"]
            queries = [p for p in operation["parameters"] if p["in"] == "query"]
            takes |= {p["name"] for p in queries} | schema_fields(operation.get("requestBody"), components, frozenset())
            body = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
            needs = {p["name"] for p in queries if p["required"]}
            needs |= set(components.get(body.get("$ref", "").rpartition("/")[2], {}).get("required", ()))
            answers = [v for status, v in operation["responses"].items() if status != "default"]
            gives = gives | schema_fields(answers, components, frozenset())
        key = f"route {method} " + re.sub(r"\{\w+\}", "{}", path)
        entries[key] = {"takes": sorted(takes), "gives": sorted(gives), "needs": sorted(needs)}
        texts[key] = named
    return entries, texts


def compare_routes(old, now, texts):
    for key, entry in old.items():
        if key.startswith("route "):
            if key not in now:
                yield key, "is gone"
                continue
            for name in sorted(set(entry["takes"]) - set(now[key]["takes"]) - texts[key]):
                yield f"{key} <{name}", "is not taken any more"
            for name in sorted(set(now[key].get("needs", ())) - set(entry.get("needs", entry["takes"]))):
                yield f"{key} <{name}", "is required now"
            for name in sorted(set(entry["gives"]) - set(now[key]["gives"])) if now[key]["gives"] else ():
                yield f"{key} >{name}", "is not in the answer any more"
