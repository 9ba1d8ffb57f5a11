"""Runs examples/desktop/board.py, and clicks through it. Another member, the admin, runs on the same event loop."""

import asyncio
import os
import runpy
from pathlib import Path

from dep2p import Realm
from dep2p.client import Client

board = runpy.run_path(str(Path(__file__).parents[2] / "examples/desktop/board.py"))["main"].__globals__
board["NETWORK"].clear()  # loopback
show, TOPIC = board["show"], board["TOPIC"]


async def until(is_met):
    async with asyncio.timeout(90):
        while not is_met():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def click(window, name, expected):
    await until(window.buttons[name].isEnabled)
    window.status.setText("clicked")
    window.buttons[name].click()
    await until(lambda: window.status.text() not in ("clicked", "Joining…"))
    assert expected in window.status.text(), window.status.text()


async def join(window, invite, expected="You have joined"):
    window.invite.setText(invite)
    await click(window, "Join", expected)


async def exchange_notes(window, admin, text):
    async with admin.watch_topic_peers(TOPIC) as changes:
        while not await anext(changes):
            pass
    await admin.publish_reliably(TOPIC, f"<b>{text}</b>")
    await until(lambda: f"<b>{text}</b>" in window.notes.toPlainText())
    window.draft.setText(text)
    await click(window, "Send", "")
    await until(lambda: text in window.notes.toPlainText().splitlines())


async def use(app, window):
    async with Client.embedded(Realm.generate("board"), outbox="memory") as admin:
        await join(window, "hello", "invite")
        invite = await admin.governance().invite()
        await join(window, invite)
        await exchange_notes(window, admin, "first")

        second = board["Window"]()
        launch = asyncio.create_task(show(app, second))
        await until(lambda: second.status.text() == "Board is already running.")
        second.widget.close()
        launch.cancel()

        await click(window, "Leave", "You have left")
        await join(window, await admin.governance().invite())
        await exchange_notes(window, admin, "second")

        (member,) = await admin.members()
        await admin.governance().remove(member.peer)
        await until(lambda: "You no longer get notes" in window.status.text())

        window.renew.click()
        await until(lambda: "new identity" in window.status.text())
        await join(window, invite, "has not admitted this node")
        await click(window, "Create", "You have created")
        await click(window, "Invite", "clipboard")
        assert Realm.from_invite(app.clipboard().text()).realm.name == "board"
    window.widget.close()


async def show_to_a_user(app, window):
    await asyncio.gather(show(app, window), use(app, window))


board["show"] = show_to_a_user
board["main"]()
print(*sorted(each.name.partition("-")[0] for each in Path(os.environ["XDG_DATA_HOME"], "Board").iterdir()))
