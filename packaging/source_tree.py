"""The files of the package ``dep2p``, found without the checkout's symbolic links."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LINKED = ("cli", "gossipsub", "protocols", "spark_analytics")
"""The top-level folders that are packages below ``dep2p``."""


def package_files() -> dict[str, Path]:
    """Return each file by its path in a wheel. Of those that are no modules, pyproject.toml chooses."""
    own = [path for path in (ROOT / "dep2p").iterdir() if path.name not in LINKED]
    return {
        f"dep2p/{path.relative_to(top.parent).as_posix()}": path
        for top in sorted([*own, *(ROOT / name for name in LINKED)])
        for path in (top, *sorted(top.rglob("*")))
        if path.is_file() and "__pycache__" not in path.parts
    }
