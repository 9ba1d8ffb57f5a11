"""Steps of the tests that look at the pages of `quiet_pair`."""

from tests.daemon.dashboard.browser_setup import PICTURES, click


def look(page, name):
    """Take pictures on a phone and at 1280 px. Nothing may hide beyond the edge of either."""
    for width, suffix in ((360, "-phone"), (1280, "")):
        page.set_viewport_size({"width": width, "height": 800})
        page.screenshot(path=PICTURES / f"{name}{suffix}.png", full_page=True)
        boxes = "[...document.querySelectorAll('html, .scroll')]"
        assert not page.evaluate(f"{boxes}.some(box => box.scrollWidth > box.clientWidth)"), f"{name} at {width} px"


def confirm(page, button, verb=None, typed=None):
    click(page, button)
    if typed:
        page.get_by_label("to confirm").fill(typed)
    click(page.get_by_role("dialog"), verb or button)


def row_of(page, table, text):
    return page.get_by_role("table", name=table, exact=True).get_by_role("row").filter(has_text=text)


def reject_all(queues, queue, count):
    with queues.consume(queue, "workers", count=count) as messages:
        for message in messages:
            message.reject("Traceback:\n  no such user")


def logged_calls(daemon):
    return "\n".join(row["fields"] for row in daemon.get("/v1/monitor?table=log&filter=call")["table"]["rows"])
