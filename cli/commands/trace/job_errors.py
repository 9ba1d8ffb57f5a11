"""Errors of an analysis or a sweep as errors of the command line."""

import contextlib
from collections.abc import Generator

from dep2p.base.loading.distributions import extra_advice
from dep2p.cli.framework.errors import CliError
lazy from dep2p.spark_analytics.request import AnalysisError


@contextlib.contextmanager
def job_errors(*, needs_spark: bool = False) -> Generator[None]:
    """Raise `CliError` for the error of a job, and for a missing extra."""
    try:
        yield
    except AnalysisError as error:
        raise CliError(str(error), error.code, cause=error.cause, tries=error.tries) from None
    except ImportError as error:
        larger = "for large traces and clusters, install the extra spark in its place"
        tries = (extra_advice("spark"),) if needs_spark else (extra_advice("analysis"), larger)
        text = f"the analysis needs {error.name or 'a library'}, which is not installed"
        raise CliError(text, "D7002", tries=tries) from None
