"""Database servers for tests: skipped with the reason where they are not installed; where CI=true that fails."""

from collections.abc import Callable

from bench.harness import servers
from bench.harness.servers import NotInstalledError, Server, free_port
from tests.tools import missing

__all__ = ["Server", "free_port", "mariadb", "missing", "of_kind", "pgbouncer", "postgres", "redis"]


def postgres() -> Server:
    """A new server, not started."""
    return _made(servers.postgres)


def pgbouncer(server: Server, mode: str = "transaction") -> Server:
    """A new pooler in front of a PostgreSQL server, not started."""
    return _made(lambda: servers.pgbouncer(server, mode))


def redis(*options: str) -> Server:
    """A new server, not started."""
    return _made(lambda: servers.redis(options=options))


def mariadb(*options: str) -> Server:
    """A new server, not started."""
    return _made(lambda: servers.mariadb(*options))


def of_kind(kind: str) -> Server:
    """A new server, not started."""
    return {"postgres": postgres, "mariadb": mariadb, "redis": redis}[kind]()


def _made(make: Callable[[], Server]) -> Server:
    try:
        return make()
    except NotInstalledError as error:
        missing(str(error))
