"""The files for containers and for Grafana pass the checkers of `make linters`, and spoilt copies do not."""

import subprocess
from pathlib import Path

import pytest

from tests.storage.servers import missing

PACKAGING = Path(__file__).resolve().parents[2] / "packaging"
MODULES = Path(__file__).resolve().parent / "linters/node_modules"
pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

GRAFANA_TYPES = """
import type { Dashboard, GraphFieldConfig } from "@grafana/schema";
import type { Options } from "@grafana/schema/dist/esm/raw/composable/stat/panelcfg/x/StatPanelCfg_types.gen";
// JSON has the values of enumerations. The schema leaves the options of a panel to its plugin.
type Json<T> = T extends string ? `${T}` : T extends object ? { [K in keyof T]: Field<K, T[K]> } : T;
type Field<K, T> = K extends "custom" ? Json<GraphFieldConfig> : K extends "options" ? Json<Partial<Options>> : Json<T>;
"""


def complaints(program: str, *arguments: str | Path) -> str:
    if not MODULES.exists():
        missing("the linters are not installed: make linters")
    done = subprocess.run(["node", MODULES / ".bin" / program, *arguments], capture_output=True, text=True)
    return (done.stdout + done.stderr).strip() or ("it failed" if done.returncode else "")


@pytest.mark.parametrize(
    ("name", "linter", "word"),
    [("Containerfile", ("dockerfile-utils", "lint"), "VOLUME"), ("compose.yaml", ("dclint",), "read_only")],
)
def test_a_file_of_the_container_has_no_finding(name: str, linter: tuple[str, ...], word: str, tmp_path: Path) -> None:
    shipped = PACKAGING / "container" / name
    assert not complaints(*linter, shipped)
    (tmp_path / name).write_text(shipped.read_text().replace(word, word[:-1]))
    assert complaints(*linter, tmp_path / name)


def test_the_dashboards_fit_grafanas_schema(tmp_path: Path) -> None:
    boards = {path.stem: path.read_text() for path in (PACKAGING / "grafana").glob("*.json")}
    spoilt = {
        "field": boards["nodes"].replace("gridPos", "gridpos", 1),
        "value": boards["nodes"].replace('"never"', '"no"', 1),
    }
    (tmp_path / "node_modules").symlink_to(MODULES)
    for name, text in (boards | spoilt).items():
        (tmp_path / f"{name}.ts").write_text(f"{GRAFANA_TYPES}export const board: Json<Dashboard> = {text}")
    flags = "--noEmit --strict --skipLibCheck --lib es2020 --module preserve".split()
    said = complaints("tsc", *flags, *tmp_path.glob("*.ts"))
    assert {name for name in boards | spoilt if f"{name}.ts(" in said} == set(spoilt), said
