"""Selects the tests of Spark, which run when asked for, and gives them their session. A named file needs only its own
imports; the others need what `make spark-tools` installs.

Tests of figures use the local engine. Spark has one session, for the tests that it finds the same and for its own.
"""

import re
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

_NEEDS_SPARK = {path for path in Path(__file__).parent.glob("spark*/test_*.py") if path.name != "test_plots.py"}
collect_ignore = [] if all(map(find_spec, ("pyspark", "duckdb", "polars"))) else sorted(_NEEDS_SPARK)

_FEW_ROWS_CONF = {
    "spark.sql.ui.explainMode": "simple",  # each query describes its plan, even without a web page
    "spark.python.sql.dataFrameDebugging.enabled": "false",  # each column would send its call site to the JVM
    "spark.buffer.pageSize": "1m",  # each join and sort takes a whole page
}
_SHORT_RUN_FLAGS = "-XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote -Xms1g"


@pytest.hookimpl(tryfirst=True)  # before `-m` reads the marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Each worker would start a JVM of its own: these run when asked for, by ``-m spark`` or by their path."""
    mine = [item for item in items if item.path in _NEEDS_SPARK]
    for item in mine:
        item.add_marker(pytest.mark.spark)
        item.add_marker(pytest.mark.timeout(400))
        engine = item.callspec.params.get("engine") if hasattr(item, "callspec") else None
        if "spark" in item.fixturenames or engine == "spark":
            item.add_marker(pytest.mark.jvm)
    expression = re.sub(r"not spark", "", str(config.getoption("markexpr")))
    if "spark" not in expression and not any("spark" in argument for argument in config.args):
        items[:] = [item for item in items if item.path not in _NEEDS_SPARK]
        config.hook.pytest_deselected(items=mine)


@pytest.fixture(scope="session")
def spark(request: pytest.FixtureRequest) -> Iterator[Any]:
    """A run with `long` tests has the settings that users get; any other has cheaper ones."""
    from dep2p.spark_analytics.runtime.session import SparkOptions, close_session, open_session

    is_short = not any(item.get_closest_marker("long") for item in request.session.items)
    conf = _FEW_ROWS_CONF if is_short else {}
    with pytest.MonkeyPatch.context() as patch:
        if is_short:
            patch.setenv("JDK_JAVA_OPTIONS", _SHORT_RUN_FLAGS, prepend=" ")
        session = open_session(SparkOptions(master="local[2]", memory="1500m", shuffle_partitions=2, conf=conf))
    yield session
    close_session(session)


@pytest.fixture
def local_engine() -> Any:
    from dep2p.spark_analytics.engines.local import LocalEngine

    return LocalEngine()


@pytest.fixture
def spark_engine(spark: Any) -> Any:
    from dep2p.spark_analytics.engines.spark import SparkEngine

    return SparkEngine(spark)


@pytest.fixture(params=["local", "spark"])
def engine(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(f"{request.param}_engine")
