"""Makes the moving picture of the dashboard from the live scene of the tests: ``make tour``."""

import io
from pathlib import Path

import anyio
from PIL import Image

from bench.dashboard.browser import chromium
from tests.daemon.dashboard.scene import live_scene
from tests.daemon.dashboard.views import screens_of_top, show

PICTURE = Path(__file__).resolve().parents[3] / "docs/howto/dashboard.webp"
STOPS = (
    ("overview", "dave", 4),
    ("members", "relayed", 2),
    ("topic?realm=team&name=sensors.temp", "carol", 4),
    ("queue?realm=&name=thumbnails", "workers", 4),
    ("letters?realm=&name=mail&channel=workers", "550", 2),
)
"""A page, a text of it, and its number of frames."""
_PLOT_MS = 60_000
_VIEW_MS = 2_000
_FRAME_MS = 900


def main() -> None:
    frames: list[bytes] = []
    with live_scene(markup="unknown") as scene:
        top = anyio.run(screens_of_top, scene, ("peers",))["peers"]
        with chromium() as browser:
            page = browser.new_page(viewport={"width": 1200, "height": 660})
            page.goto(scene.link())
            page.wait_for_timeout(_PLOT_MS)
            for address, text, count in STOPS:
                show(page, address, text)
                for _ in range(count):
                    page.wait_for_timeout(_VIEW_MS)
                    frames.append(page.screenshot())
            page.goto("about:blank")
            page.set_content(f'<body style="margin: 40px 24px; background: #f4f5f9">{top}')
            frames += [page.screenshot()] * 3
    first, *others = (Image.open(io.BytesIO(frame)) for frame in frames)
    first.save(
        PICTURE,
        save_all=True,
        append_images=others,
        duration=_FRAME_MS,
        loop=0,
        lossless=True,
        method=4,
        minimize_size=True,
    )


if __name__ == "__main__":
    main()
