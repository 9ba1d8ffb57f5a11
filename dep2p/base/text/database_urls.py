"""Addresses of databases as an app's other libraries write them."""

import re
from typing import Final

_WITH_DRIVER: Final = re.compile(r"^(postgres|postgresql|mysql|mariadb)\+\w+(?=://)")


def without_driver(url: str) -> str:
    """Return ``postgresql://…`` for SQLAlchemy's ``postgresql+psycopg2://…``. Any other text stays as it is."""
    return _WITH_DRIVER.sub(r"\1", url)
