"""Views of the live scene, in a browser and in `top`."""

import asyncio
import re
from collections.abc import Sequence

from playwright.sync_api import Page, expect

from dep2p.cli.commands.top.command import view_with_rates
from dep2p.cli.commands.top.screen import TopApp
from dep2p.client import Client, MonitorQuery
from dep2p.control.monitor import TableName
from tests.daemon.dashboard.scene import WAIT_S, Scene

_GO = """hash => location.hash === hash || new Promise(drawn => {
    addEventListener("hashchange", () => requestAnimationFrame(drawn), { once: true });
    location.hash = hash;
})"""


def show(page: Page, address: str, text: str) -> None:
    """Go to a page of the dashboard, and wait until it has the text. The page before is gone by then."""
    page.evaluate(_GO, f"#/{address}")
    expect(page.locator(".page")).to_contain_text(text, timeout=WAIT_S * 1000)


async def screens_of_top(scene: Scene, tables: Sequence[TableName]) -> dict[TableName, str]:
    """Return ann's `top` with each table, as SVG."""
    screens: dict[TableName, str] = {}
    async with Client.open(scene.ann.socket) as client:
        await view_with_rates(client, MonitorQuery(table="peers"))
        for table in tables:
            app = TopApp(client, MonitorQuery(table=table), interval_s=WAIT_S, read_only=False)
            async with app.run_test(size=(128, 26)) as pilot, asyncio.timeout(WAIT_S):
                while f"{table}:&#160;" not in app.export_screenshot():  # the line below the table
                    await pilot.pause(0.1)
                await pilot.pause()
                # Textual's picture would load a font from another host.
                screens[table] = re.sub(r"@font-face \{.*?\}", "", app.export_screenshot(), flags=re.DOTALL)
    return screens
