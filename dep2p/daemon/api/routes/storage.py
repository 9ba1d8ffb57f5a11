"""The node's stores as a whole: their copies for a backup, and the data that they have lost."""

import os
from typing import BinaryIO, Final

from dep2p.base.seams import threads
from dep2p.control.losses import DataLosses
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.route_rights import owner_only
from dep2p.daemon.api.route_types import RouteTypes, returns
from dep2p.daemon.api.routing import ApiRoute
from dep2p.daemon.asgi import ASGIApp, HttpRequest, Receive, Scope, Send
from dep2p.daemon.problems import json_response
from dep2p.errors import StoreError

SQLITE_FILE: Final = RouteTypes(media_type="application/vnd.sqlite3")
_PIECE_BYTES: Final = 262_144


def sqlite_response(file: BinaryIO) -> ASGIApp:
    """Return an answer that sends the copy of a store, and closes it."""

    async def answer(_scope: Scope, _receive: Receive, send: Send) -> None:
        with file:
            size = os.fstat(file.fileno()).st_size
            headers = [(b"content-type", SQLITE_FILE.media_type.encode()), (b"content-length", b"%d" % size)]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            while piece := await threads.run_sync(file.read, _PIECE_BYTES):
                await send({"type": "http.response.body", "body": piece, "more_body": file.tell() < size})

    return answer


async def back_up_outbox(control: Control, request: HttpRequest) -> ASGIApp:
    """Download a copy of the reliable delivery store."""
    return sqlite_response(await control.node.journal.stage_backup())


async def back_up_mqtt(control: Control, request: HttpRequest) -> ASGIApp:
    """Download a copy of the store of MQTT sessions."""
    if control.mqtt is None or control.mqtt.site is None:
        raise StoreError("this daemon has no MQTT sessions open: if it is just starting, try again")
    return sqlite_response(await control.mqtt.site.store.stage_backup())


async def acknowledge_losses(control: Control, request: HttpRequest) -> ASGIApp:
    """Stop reporting the losses of stored data, and list them one last time."""
    return json_response(DataLosses(losses=await threads.run_sync(control.node.losses.acknowledge)))


ROUTES: list[ApiRoute] = [
    ApiRoute("GET", "/v1/outbox-backup", back_up_outbox, owner_only, SQLITE_FILE),
    ApiRoute("GET", "/v1/mqtt-backup", back_up_mqtt, owner_only, SQLITE_FILE),
    ApiRoute("DELETE", "/v1/losses", acknowledge_losses, owner_only, returns(DataLosses)),
]
