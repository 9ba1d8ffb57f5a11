"""What `test_browser.py` shares with other tests."""

from pathlib import Path

from playwright.sync_api import Locator, Page

PICTURES = Path(__file__).resolve().parents[3] / "build/screenshots"


def connection(page: Page) -> Locator:
    return page.get_by_role("status", name="Connection")


def click(within: Page | Locator, name: str) -> None:
    within.get_by_role("button", name=name, exact=True).click()


def submit(page: Page, title: str, **values: str) -> Locator:
    form = page.get_by_role("form", name=title)
    for name, value in values.items():
        form.locator(f"[name={name}]").fill(value)
    form.get_by_role("button").click()
    return form
