"""A message board with a Qt window and a node inside, for people who never see a command line.

    pip install PySide6-Essentials qasync pyinstaller
    python examples/desktop/board.py
    pyinstaller --onefile --windowed examples/desktop/board.py

docs/howto/ship.md explains it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Literal

from PySide6 import QtCore, QtWidgets
from qasync import QEventLoop

from dep2p import Realm
from dep2p.client import Client, ControlError, Dep2pError, TopicMessage

NETWORK: dict[str, Any] = {"listen": ["/ip4/0.0.0.0/tcp/0"], "mdns": True}
TOPIC = "board.notes"
OUTSIDE = ("Create", "Join")
INSIDE = ("Invite", "Leave", "Send")


class Window:
    """The widgets. A click only names its button, and `Board` does the work."""

    def __init__(self) -> None:
        self.clicks: asyncio.Queue[str] = asyncio.Queue()
        self.endings: asyncio.Queue[Literal["quit", "renew"]] = asyncio.Queue()
        self.widget = QtWidgets.QWidget(windowTitle="Board")
        self.invite = QtWidgets.QLineEdit(placeholderText="Paste an invite")
        self.notes = QtWidgets.QPlainTextEdit(readOnly=True)
        self.draft = QtWidgets.QLineEdit(placeholderText="Write a note")
        self.status, self.health = (
            QtWidgets.QLabel(wordWrap=True, textFormat=QtCore.Qt.TextFormat.PlainText) for _ in range(2)
        )
        self.buttons = {name: QtWidgets.QPushButton(name, enabled=False) for name in OUTSIDE + INSIDE}
        for name, button in self.buttons.items():
            button.clicked.connect(lambda _checked=False, name=name: self.clicks.put_nowait(name))
        self.draft.returnPressed.connect(self.buttons["Send"].click)
        self.renew = QtWidgets.QPushButton("New identity")
        self.renew.clicked.connect(lambda: self.endings.put_nowait("renew"))

        rows = QtWidgets.QVBoxLayout(self.widget)
        top = [self.invite, *(self.buttons[name] for name in ("Join", "Create", "Invite", "Leave"))]
        for widgets in (
            top,
            [self.notes],
            [self.draft, self.buttons["Send"]],
            [self.status],
            [self.health, self.renew],
        ):
            rows.addLayout(row := QtWidgets.QHBoxLayout())
            for each in widgets:
                row.addWidget(each, stretch=int(each is widgets[0]))
        self.widget.resize(640, 400)

    def enable(self, names: tuple[str, ...]) -> None:
        """Enable these buttons, and no others."""
        for name, button in self.buttons.items():
            button.setEnabled(name in names)


class Board:
    """Carries out the clicks, one at a time."""

    def __init__(self, client: Client, window: Window) -> None:
        self.client, self.window = client, window

    async def run(self) -> None:
        """Alternate between the time outside a realm and the time inside one."""
        while True:
            while not await self.client.realms():
                await self.next_click(OUTSIDE)
            async with asyncio.TaskGroup() as tasks:
                showing = [tasks.create_task(show()) for show in (self.show_notes, self.show_health)]
                while await self.next_click(INSIDE) != "Leave":
                    pass
                for task in showing:
                    task.cancel()
            await self.attempt(self.leave)

    async def next_click(self, names: tuple[str, ...]) -> str:
        """Wait for one of these buttons, and do what it says."""
        self.window.enable(names)
        name = await self.window.clicks.get()
        self.window.enable(())
        actions = {"Create": self.create, "Join": self.join, "Invite": self.invite, "Send": self.send}
        if name in actions:
            await self.attempt(actions[name])
        return name

    async def attempt(self, action: Callable[[], Awaitable[str]]) -> None:
        """Show the outcome of an action. An error must not leave the client's block, which would stop the node."""
        try:
            self.window.status.setText(await action())
        except Dep2pError as error:
            self.window.status.setText(str(error))

    async def create(self) -> str:
        """Found a realm."""
        await self.client.join_realm(Realm.generate("board"))
        return "You have created a board."

    async def invite(self) -> str:
        """Make an invite for one person and one day."""
        self.window.invite.setText(await self.client.governance().invite())
        self.window.invite.selectAll()
        self.window.invite.copy()
        return "The invite is in the clipboard. Send it as you would a password."

    async def join(self) -> str:
        """Join with the pasted invite."""
        invite = Realm.from_invite(self.window.invite.text())
        self.window.status.setText("Joining…")
        try:
            await self.client.join_realm(invite.realm, invite.addrs, wait_s=30)
        except Dep2pError:
            if await self.client.realms():
                await self.client.leave_realm(invite.realm)  # else the node keeps trying, also after a restart
            raise
        self.window.invite.clear()
        return "You have joined the board."

    async def leave(self) -> str:
        """Leave the only realm."""
        await self.client.leave_realm(None)
        for widget in (self.window.notes, self.window.invite, self.window.health):
            widget.clear()
        return "You have left the board."

    async def send(self) -> str:
        """Publish the note."""
        await self.client.publish_reliably(TOPIC, self.window.draft.text())
        self.window.draft.clear()
        return ""

    async def show_notes(self) -> None:
        """Show each note. Unlike `on_message`, a loop lets the program catch its removal by an admin."""
        try:
            async with self.client.subscribe(TOPIC) as items:
                async for item in items:
                    if isinstance(item, TopicMessage):
                        self.window.notes.appendPlainText(item.body.decode(errors="replace"))
                    else:
                        self.window.notes.appendPlainText("(Some notes may be missing.)")
        except Dep2pError as error:
            self.window.status.setText(f"You no longer get notes: {error}")

    async def show_health(self) -> None:
        """Show how many others are online, and problems such as a copied identity."""
        while True:
            for realm in await self.client.realms():
                self.window.health.setText("\n".join([f"Others online: {realm.members_up}", *realm.problems]))
            await asyncio.sleep(1)


async def run_node(window: Window, data_dir: Path) -> None:
    """Run a node until the window is closed, and a new one after each renewal of the identity."""
    while True:
        async with Client.embedded(data_dir=data_dir, **NETWORK) as client, asyncio.TaskGroup() as tasks:
            board = tasks.create_task(Board(client, window).run())
            ending = await window.endings.get()
            board.cancel()
        if ending == "quit":
            return
        await asyncio.to_thread(data_dir.rename, data_dir.with_name(f"replaced-{time.time_ns()}"))
        window.health.clear()
        window.status.setText("This device has a new identity. Ask for a new invite.")


async def show(app: QtWidgets.QApplication, window: Window) -> None:
    """Show the window until it is closed."""
    app.setQuitOnLastWindowClosed(False)  # Qt would stop the event loop before the node has drained
    app.lastWindowClosed.connect(lambda: window.endings.put_nowait("quit"))
    window.widget.show()
    folder = QtCore.QStandardPaths.writableLocation(QtCore.QStandardPaths.StandardLocation.AppLocalDataLocation)
    try:
        await run_node(window, Path(folder, "node"))
    except Dep2pError as error:
        is_second = isinstance(error, ControlError) and error.code == "D3002"
        window.status.setText("Board is already running." if is_second else f"Board cannot run: {error}")
        window.enable(())
        window.renew.setEnabled(False)
        while await window.endings.get() != "quit":
            pass


def main() -> None:
    """Run asyncio on the event loop of Qt."""
    app = QtWidgets.QApplication()
    app.setApplicationName("Board")  # it names the data folder, which else follows the name of the executable
    with asyncio.Runner(loop_factory=lambda: QEventLoop(app)) as runner:
        runner.run(show(app, Window()))


if __name__ == "__main__":
    main()
