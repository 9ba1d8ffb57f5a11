"""A queue store in MySQL or MariaDB, with PyMySQL."""

from typing import Final

import pymysql
from pymysql.constants import ER

from dep2p.errors import StoreError, StoreFullError
from dep2p.storage.losses import OnLoss, log_loss
from dep2p.storage.mysql.check import check_server
from dep2p.storage.mysql.connection import MysqlAddress, MysqlConnection, code_of
from dep2p.storage.mysql.schema import MysqlSchema
from dep2p.storage.relational.store import SqlStore
from dep2p.storage.replication import without_password
from dep2p.storage.server_check import Durability, ServerFinding
from dep2p.storage.shared_store import LEASE_S

_NO_ROOM: Final = (ER.DISK_FULL, ER.RECORD_FILE_FULL, ER.OUTOFMEMORY, ER.LOCK_TABLE_FULL)
_READ_ONLY_SESSION: Final = 1792
"""A read-only server has other errors, which end the connection."""


class MysqlStore(SqlStore[MysqlConnection]):
    """A queue store in the tables of a database whose names begin with ``prefix``, as durable as the server's
    ``innodb_flush_log_at_trx_commit``. Raises ``ValueError`` for a malformed address."""

    _driver_error = pymysql.Error

    def __init__(
        self,
        url: str,
        *,
        prefix: str = "dep2p_",
        is_synced: bool = True,
        lease_s: float = LEASE_S,
        on_loss: OnLoss = log_loss,
    ) -> None:
        self._address = MysqlAddress(url)
        self._schema = MysqlSchema(prefix, without_password(url))
        super().__init__(self._schema, without_password(url), is_synced=is_synced, lease_s=lease_s, on_loss=on_loss)

    def _connect(self, *, is_first: bool) -> MysqlConnection:
        return MysqlConnection(self._address, self._lease.lease_s, self._timeout_s)

    def _check_server(self, db: MysqlConnection) -> list[ServerFinding]:
        return check_server(db, self._schema, Durability(self._is_synced))

    def _is_blocked(self, error: Exception) -> bool:
        return code_of(error) in (ER.LOCK_WAIT_TIMEOUT, ER.LOCK_DEADLOCK)

    def _is_demoted(self, error: Exception) -> bool:
        return code_of(error) == _READ_ONLY_SESSION

    def _is_dropped(self, error: Exception) -> bool:
        return code_of(error) in (ER.NO_SUCH_TABLE, ER.BAD_DB_ERROR)

    def _explain(self, error: Exception) -> StoreError:
        text = " ".join(str(error.args[-1] if error.args else error).split()) or "the connection was lost"
        if code_of(error) in _NO_ROOM:
            return StoreFullError(f"no room for the queues in {self.location}: {text}. Free some space there")
        if "Hostname mismatch" in text or "address mismatch" in text:
            return StoreError(
                f"the queues in {self.location}: {text}. A certificate that MySQL made for itself names no host: to "
                "verify only its CA, add ssl_ca=FILE&ssl_mode=VERIFY_CA to the address"
            )
        explained = StoreError(
            f"the queues in {self.location}: {text}. Check the server's address and that it is running"
        )
        explained.is_about_batch = isinstance(error, (pymysql.IntegrityError, pymysql.DataError))
        return explained
