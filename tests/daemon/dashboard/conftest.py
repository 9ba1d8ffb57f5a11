"""Fixtures for the tests that look at the pages of `quiet_pair`."""

from contextlib import closing

import pytest
from playwright.sync_api import expect

from bench.dashboard.browser import CHROMIUM, chromium
from dep2p import sync
from tests.daemon.dashboard.browser_setup import connection
from tests.daemon.dashboard.pair import quiet_pair
from tests.daemon.dashboard.scene import WAIT_S
from tests.storage.servers import missing


@pytest.fixture(scope="module")
def pair():
    if CHROMIUM is None:
        missing("Chromium is not installed: make services")
    with quiet_pair() as started:
        yield started


@pytest.fixture(scope="module")
def browser(pair):
    expect.set_options(timeout=WAIT_S * 1000)
    with chromium() as started:
        yield started


@pytest.fixture
def log_in(browser):
    """Returns a page that is logged in to a daemon. An error of a script fails the test."""
    faults = []

    def logged_in(daemon, **options):
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(f"{error.message} {error.stack}"))
        page.goto(daemon.post("/v1/dashboard/logins", options)["url"])
        expect(connection(page)).to_have_text("live")
        return page

    with closing(browser.new_context(viewport={"width": 1280, "height": 800}, ignore_https_errors=True)) as context:
        context.set_default_timeout(WAIT_S * 1000)
        yield logged_in
    assert not faults


@pytest.fixture
def ann(pair):
    with sync.Client.open(pair.ann.socket) as client:
        yield client


@pytest.fixture
def web(pair):
    with sync.Client.open(pair.web.socket) as client:
        yield client
