"""Rules of the house that no linter knows."""

import ast
import importlib
import re
import subprocess
import sys
import tomllib
from fnmatch import fnmatch
from functools import cache
from importlib.metadata import packages_distributions
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.syntax import imports_of, statements_in, tree_of

ROOT = Path(__file__).resolve().parents[1]
CORES = ("protocols", "gossipsub")


@cache
def python_files(*folders: str) -> list[Path]:
    """The files of some top-level folders, links not followed."""
    installed = {"node_modules", "venv"}
    return sorted(path for name in folders for path in (ROOT / name).rglob("*.py") if not installed & {*path.parts})


_IS_OPTION = re.compile(r"Annotated\[|\w+(?:Option|Argument)$|Invocation$|QueueTarget$")


def test_only_commands_and_the_opening_of_a_node_have_eight_parameters() -> None:
    """ruff holds the rest. Its exceptions are whole files, in which other functions must not hide."""
    ignores = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["lint"]["per-file-ignores"]
    exempt = [pattern for pattern, rules in ignores.items() if "PLR0913" in rules]
    found: list[str] = []
    for path in python_files("dep2p", *CORES, "cli", "spark_analytics", "bench", "examples"):
        is_exempt = any(fnmatch(path.relative_to(ROOT).as_posix(), each) for each in exempt)
        for node in statements_in(tree_of(path, "" if is_exempt else "PLR0913")):
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            arguments = [*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs]
            given = [each for each in arguments if each.arg not in ("self", "cls")]
            if len(given) < 8:
                continue
            is_command = all(each.annotation and _IS_OPTION.match(ast.unparse(each.annotation)) for each in given)
            if not is_command:
                found.append(f"{path.relative_to(ROOT)} {node.name}")
    assert found == ["dep2p/node/node.py open"], "give it a parameter object"


@pytest.mark.parametrize(
    ("code", "rule"),
    [
        ("import sys\nsys._getframe()", "TID251"),
        ("import sys\nsys.modules.get('flask')", "TID251"),
        ("import ctypes", "TID251"),
    ],
)
def test_ruff_keeps_an_unlisted_file_out_of_other_libraries(code: str, rule: str) -> None:
    command = [
        sys.executable,
        "-m",
        "ruff",
        "check",
        "--output-format=json",
        "--stdin-filename=dep2p/node/pubsub/topic.py",
    ]
    assert f'"{rule}"' in subprocess.run(command, input=code, cwd=ROOT, capture_output=True, text=True).stdout


@pytest.mark.parametrize("path", python_files(*CORES), ids=str)
def test_cores_never_iterate_a_set(path: Path) -> None:
    """Hash seeds would change runs; dicts are the ordered sets."""
    for node in ast.walk(tree_of(path, r"\bin[\s(]+(\{|set\(|frozenset\()")):
        loops = [node.iter] if isinstance(node, ast.For | ast.comprehension) else []
        for iterated in loops:
            call = iterated.func if isinstance(iterated, ast.Call) else None
            assert not isinstance(iterated, ast.Set | ast.SetComp), f"{path}:{iterated.lineno}"
            assert not (isinstance(call, ast.Name) and call.id in ("set", "frozenset")), f"{path}:{iterated.lineno}"


def test_the_library_never_uses_the_root_logger_or_prints() -> None:
    for path in python_files("dep2p", *CORES):
        if path.name in ("__main__.py",):
            continue
        for node in ast.walk(tree_of(path, r"print\(|logging\.(debug|info|warning|error)\(")):
            if not isinstance(node, ast.Call):
                continue
            if isinstance(node.func, ast.Name):
                assert node.func.id != "print", f"{path}:{node.lineno}"
            elif isinstance(node.func, ast.Attribute) and isinstance(node.func.value, ast.Name):
                is_root = node.func.value.id == "logging" and node.func.attr in ("debug", "info", "warning", "error")
                assert not is_root, f"{path}:{node.lineno}"


def test_the_library_reads_no_environment() -> None:
    """Programs do: the daemon's and the command line's. What they read comes to the library as an argument. The client
    of a daemon reads it in one place, to find the daemon that the command line finds. An S3 URL brings AWS's own,
    and Spark tells its workers there whether it reuses them."""
    names = ("daemon/__main__.py", "client/opening.py", "traces/places.py", "spark/data_source.py")
    programs = [ROOT / "dep2p" / name for name in names]
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in python_files("dep2p", *CORES)
        if path not in programs
        for node in ast.walk(tree_of(path, "getenv|environ"))
        if isinstance(node, ast.Attribute | ast.Name)
        if (node.attr if isinstance(node, ast.Attribute) else node.id) in ("getenv", "getenvb", "environb")
        or ast.unparse(node) == "os.environ"
    ]
    assert not found


def test_the_public_names_load_and_the_package_alone_loads_nothing_heavy() -> None:
    code = (
        "import sys, dep2p\n"
        "heavy = {'trio', 'libp2p', 'pyspark', 'httpx', 'starlette'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
        "for name in dep2p.__all__: getattr(dep2p, name)\n"
        "from dep2p.client import Client\n"
    )
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_deep_nesting_is_an_error_like_others_wherever_json_or_toml_is_read() -> None:
    """A thousand brackets raise RecursionError, which is no ValueError. The client reads only its own daemon."""
    readers = {"json.loads", "json.load", "tomllib.load", "tomllib.loads", "msgspec.json.decode"}
    for path in python_files("dep2p", *CORES, "cli", "spark_analytics"):
        if path.parent.name == "client":
            continue
        tree = tree_of(path, r"json\.load|tomllib|json\.decode")
        guarded = [
            call
            for node in ast.walk(tree)
            if isinstance(node, ast.Try)
            and any("RecursionError" in ast.unparse(each.type or node) for each in node.handlers)
            for call in ast.walk(ast.Module(node.body, []))
        ]
        for node in ast.walk(tree):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in readers:
                assert node in guarded, f"{path}:{node.lineno}: catch RecursionError, too"


_FROM = re.compile(r"from (?:dep2p|tests|bench)")
_IMPORT = re.compile(r"from ((?:dep2p|tests|bench)[\w.]*) import (\w[\w, ]*)")


def test_code_in_texts_imports_names_that_exist() -> None:
    """No checker reads programs that start from a text: a renamed class would break them silently."""
    wanted: dict[tuple[str, str], str] = {}
    for path in python_files("dep2p", *CORES, "cli", "spark_analytics", "bench", "examples", "tests"):
        if path.name == "test_later_files.py":  # its program runs on an earlier release
            continue
        statements = [each for each in imports_of(path) if _FROM.match(ast.unparse(each))]
        if len(_FROM.findall(path.read_text())) == len(statements):  # so none is in a text
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                for module, names in _IMPORT.findall(node.value):
                    for name in names.split(","):
                        wanted[module, name.split(" as ")[0].strip()] = f"{path.relative_to(ROOT)}:{node.lineno}"
    assert wanted
    for (module, name), place in wanted.items():
        try:
            found = hasattr(importlib.import_module(module), name) or find_spec(f"{module}.{name}")
        except ModuleNotFoundError as error:
            assert error.name and not error.name.startswith(("dep2p", "tests", "bench")), f"{place}: {error}"
            continue
        assert found, f"{place}: {module} has no {name}"


def test_no_file_imports_from_a_test_file() -> None:
    pattern = re.compile(r"from tests[\w.]*(\.test_\w+ import| import test_)")
    assert [path for path in python_files("tests", "bench") if pattern.search(path.read_text())] == []


def imported(path: Path) -> set[str]:
    """The top-level packages that a file imports, at whatever depth."""
    found: set[str] = set()
    for node in imports_of(path):
        if isinstance(node, ast.Import):
            found |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            found.add(node.module.partition(".")[0])
    return found


def test_checkers_answer_alike_with_and_without_what_the_spark_extra_brings() -> None:
    """`make check` does not need `make spark`: pyright must not look into what imports packages of the latter."""
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]
    optional = {
        module.partition(".")[0]
        for override in tools["mypy"]["overrides"]
        if "pyspark.*" in override["module"]
        for module in override["module"]
    }
    ignored = {ROOT / each for each in tools["pyright"]["exclude"]}
    ignored |= {found.resolve() for found in ignored}
    locked = {
        name.lower() for name in re.findall(r"^([\w.-]+)==", (ROOT / "requirements.lock").read_text(), re.MULTILINE)
    }
    locked |= {"dep2p", "pip", "libp2p"}  # the last from packaging/carried.lock
    distributions = packages_distributions()
    for path in python_files("dep2p", *CORES, "cli", "spark_analytics", "bench", "examples", "tests"):
        packages = imported(path)
        if "reportMissingImports=false" in path.read_text().partition('"""\n')[2][:300]:
            continue  # a foreign client, which runs in an environment of its own
        if packages & optional and not path.is_relative_to(ROOT / "tests"):
            inside = [path, *path.parents]
            assert any(place in ignored for place in inside), (
                f"{path} imports {packages & optional}: pyright's `exclude`"
            )
        for package in packages - optional - sys.stdlib_module_names:
            brought = {re.sub("[._]", "-", name).lower() for name in distributions.get(package, [])}
            here = package == "generators" or (ROOT / package).exists()
            here = here or any((folder / f"{package}.py").exists() for folder in (*path.parents, ROOT / "packaging"))
            assert here or brought & locked, f"{path} imports {package}, which requirements.lock does not bring"


def test_a_class_name_stands_for_one_class() -> None:
    places: dict[str, list[str]] = {}
    for path in python_files("dep2p", *CORES, "cli", "spark_analytics"):
        for name in re.findall(r"^class ([^\W_]\w*)[(:]", path.read_text(), re.MULTILINE):
            places.setdefault(name, []).append(str(path.relative_to(ROOT)))
    assert not {name: found for name, found in places.items() if len(found) > 1}, "qualify the name of one of them"


def lazy_names(tree: ast.Module) -> dict[str, str]:
    """Each name that a module imports lazily, with its path."""
    return {
        alias.asname or alias.name: f"{getattr(each, 'module', '')}.{alias.name}"
        for each in tree.body
        if getattr(each, "is_lazy", False)
        for alias in each.names
    }


def test_no_class_statement_loads_a_lazy_name() -> None:
    """A struct or a protocol evaluates the annotations without quotes, and a dataclass the first name in quotes too."""
    found = []
    for path in python_files("dep2p", *CORES, "cli", "spark_analytics"):
        tree = tree_of(path, "(?m)^lazy ")
        lazy = lazy_names(tree).keys()
        for cls in (each for each in statements_in(tree) if isinstance(each, ast.ClassDef)):
            is_dataclass = any("dataclass" in ast.unparse(each) for each in cls.decorator_list)
            for field in (each for each in cls.body if isinstance(each, ast.AnnAssign)):
                names = {each.id for each in ast.walk(field.annotation) if isinstance(each, ast.Name)}
                if lazy & {*names, *re.findall(r"\w+", ast.unparse(field.annotation))[:is_dataclass]}:
                    found.append(f"{path}:{field.lineno}")
    assert not found, "put the annotation in quotes, and make a dataclass a msgspec.Struct"
