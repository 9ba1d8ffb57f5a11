"""The dashboard in Chromium, on a live realm. A picture of each page goes to build/screenshots/."""

import base64
import re
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote, urlsplit

import httpx
import pytest
from anyio.from_thread import start_blocking_portal
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, Error, Locator, Page, expect

from bench.dashboard.browser import CHROMIUM, chromium
from bench.harness.servers import free_port
from bench.messaging.daemon import directory_in
from dep2p import Realm, sync
from tests.daemon.dashboard.browser_setup import PICTURES, click, connection, submit
from tests.daemon.dashboard.scene import MARKUP, WAIT_S, Scene, live_scene, until
from tests.daemon.dashboard.views import screens_of_top, show
from tests.daemon.mqtt.world import connect_packet, packet, string
from tests.daemon.processes import DaemonProcess
from tests.storage.servers import missing

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]
PAGES = {
    "overview": "1 member is down: dave",
    "members": MARKUP,
    "health": "Report age",
    "realms": "governed",
    "peers": "relayed",
    "mqtt": "No MQTT client",
    "netcheck": "Listens at",
    "topics": MARKUP,
    "topic?realm=team&name=sensors.temp": "carol",
    "live-topics": "celsius",
    "values": "There is no value",
    "mqtt-subscriptions": "no subscription",
    "queues": "1,284",
    "queue?realm=&name=thumbnails": "99th percentile",
    "queue?name=sales&realm=team": "audit",
    "channel?realm=&name=mail&channel=workers": "has no consumer",
    "dead-letters": "mail",
    "letters?realm=&name=mail&channel=workers": MARKUP,
    "services": "greet",
    "sessions": "prices",
    "outbox": "orders",
    "failed": "expired",
    "streams": "holiday.mkv",
    "send": "Send reliably",
    "events?filter=member": "member_down",
    "log?filter=dashboard": "the dashboard is listening",
    "settings?filter=node.": "flag",
}
"""The address of each page, and a text that the scene puts there."""


@pytest.fixture(scope="module")
def scene() -> Iterator[Scene]:
    if CHROMIUM is None:
        missing("Chromium is not installed: make services")
    with live_scene() as live:
        yield live


@pytest.fixture(scope="module")
def browser(scene: Scene) -> Iterator[Browser]:
    expect.set_options(timeout=WAIT_S * 1000)
    with chromium() as started:
        yield started


@pytest.fixture
def page(scene: Scene, browser: Browser) -> Iterator[Page]:
    """A page that is logged in. An error of a script, a dialog, or a request to another origin fails the test."""
    faults: list[str] = []
    with closing(browser.new_context(viewport={"width": 1360, "height": 820})) as context:
        context.set_default_timeout(WAIT_S * 1000)
        page, link = context.new_page(), scene.link()
        page.on("pageerror", lambda error: faults.append(f"{error.message} {error.stack}"))
        page.on("dialog", lambda dialog: faults.append(dialog.message))
        page.on("console", lambda line: faults.append(line.text) if line.type == "error" else None)
        page.on(
            "request", lambda sent: None if sent.url.startswith(link.partition("#")[0]) else faults.append(sent.url)
        )
        page.goto(link)
        expect(connection(page)).to_have_text("live")
        yield page
    assert not [fault for fault in faults if not re.match("Failed to load resource|.*TrustedHTML", fault)]


def click_until(page: Page, name: str, shown: Locator) -> None:
    """Repeat an action whose own deadline of five seconds a busy machine can miss."""

    def has_worked() -> bool:
        click(page, name)
        expect(page.get_by_role("button", name="Dismiss")).to_be_visible()
        return shown.is_visible()

    until(has_worked, name)


def findings(page: Page, name: str, *rules: str) -> list[str]:
    """Take a picture, and return what axe finds by these rules, or by all."""
    page.screenshot(path=PICTURES / f"{name}.png", full_page=True)
    if not page.evaluate("'axe' in window"):
        page.evaluate(AXE_SCRIPT)
    options = {"resultTypes": ["violations"], **({"runOnly": list(rules)} if rules else {})}
    run = "options => axe.run(options).then(result => result.violations)"
    # A live page may change while axe reads it. A fault is there in the second reading too.
    found = page.evaluate(run, options) and page.evaluate(run, options)
    return [f"{name}: {each['id']}: {each['nodes'][0]['html'][:200]}" for each in found]


def findings_in_each_look(page: Page, name: str) -> list[str]:
    """Look at the page on a phone, in dark and in light."""
    page.set_viewport_size({"width": 360, "height": 740})
    found = findings(page, f"{name}-phone", "target-size", "scrollable-region-focusable")
    if page.evaluate("[...document.querySelectorAll('html, .scroll')].some(box => box.scrollWidth > box.clientWidth)"):
        found.append(f"{name}: wider than a phone")
    page.set_viewport_size({"width": 1360, "height": 820})
    page.emulate_media(color_scheme="dark")
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    found += findings(page, f"{name}-dark", "color-contrast")
    page.emulate_media(color_scheme="light")
    expect(page.locator("html")).to_have_attribute("data-theme", "light")
    return found + findings(page, f"{name}-light")


def test_each_page_shows_the_realm(page: Page) -> None:
    for address, text in PAGES.items():
        show(page, address, text)
        assert page.locator("main img").count() == 0


@pytest.mark.parametrize("address", PAGES)
@pytest.mark.long_except("overview")
def test_a_page_is_accessible_in_light_in_dark_and_on_a_phone(page: Page, address: str) -> None:
    show(page, address, PAGES[address])
    assert not findings_in_each_look(page, address.partition("?")[0])


@pytest.mark.long
def test_the_topics_of_a_thousand_devices_form_a_tree(scene: Scene, page: Page) -> None:
    show(page, "live-topics", "celsius")
    with page.expect_response(re.compile("pattern=fleet")):
        submit(page, "Follow a pattern", pattern="fleet.>")
    with httpx.Client(transport=httpx.HTTPTransport(uds=str(scene.ann.socket)), base_url="http://x") as http:

        def publish(topic: str, value: str) -> None:
            call = {"data": base64.b64encode(value.encode()).decode(), "on_no_peers": "ok"}
            http.post(f"/v1/topics/fleet.{topic}/messages", json=call, timeout=WAIT_S).raise_for_status()

        for number in range(1_000):
            publish(f"device-{number}.temp", f"{number} C")
        publish("device-2.note", MARKUP)
        publish("device-2.long", "€" * 100)
        expect(page.get_by_role("heading", name="Topics with messages")).to_contain_text("1,002")
        click(page, "Topics below fleet.device-2")
        expect(page.locator("tbody")).to_contain_text(MARKUP)
        expect(page.locator("tbody")).to_contain_text("€€€")
        left = [page.get_by_role("link", name=name, exact=True).bounding_box()["x"] for name in ("device-2", "note")]
        assert left[0] < left[1]
        page.screenshot(path=PICTURES / "live-topics-fleet.png", full_page=True)
        click(page, "Show more (975)")
        expect(page.locator("tbody tr")).to_have_count(55)
        page.get_by_role("searchbox").fill("device-777")
        expect(page.locator("tbody tr")).to_have_text([re.compile("777 C")])
        show(page, "topic?realm=team&name=fleet.>", "Follow")
        click(page, "Follow")
        expect(page.locator(".page")).to_contain_text("Listening")
        publish("device-5.temp", "5 C")
        expect(page.get_by_role("table", name="Messages")).to_contain_text("fleet.device-5.temp")


@pytest.mark.long
def test_top_shows_the_same_realm(scene: Scene, browser: Browser) -> None:
    with start_blocking_portal() as portal:  # Playwright has this thread's event loop
        screens = portal.call(screens_of_top, scene, ("members", "peers", "topics", "queues"))
    assert all(word in screens["members"] for word in ("bob", "carol", "dave", "relayed"))
    assert "1,284" in screens["queues"]
    with closing(browser.new_page()) as page:
        for table, screen in screens.items():
            page.set_content(screen)
            page.locator("svg").screenshot(path=PICTURES / f"top-{table}.png", timeout=WAIT_S * 1000)


def test_a_double_click_acts_once(scene: Scene, page: Page) -> None:
    def click_again(button: Locator) -> None:
        button.dispatch_event("click", {"detail": 2})

    with sync.Client.open(scene.ann.socket) as client:
        client.queues.create("pay")
        client.queues.create_channel("pay", "bank")
        posts: list[str] = []
        page.on("request", lambda sent: posts.append(sent.url) if sent.method == "POST" else None)
        show(page, "queue?realm=&name=pay", "Options and access")
        click(page, "Pause bank")
        click_again(page.get_by_role("button", name="Resume bank"))
        page.get_by_role("link", name="Put").click()
        form = submit(page, "Put into a queue", data="refund")
        expect(form).to_contain_text("Stored as")
        click_again(form.get_by_role("button"))
        show(page, "queue?realm=&name=pay", "Options and access")
        assert len(posts) == 2
        client.queues.delete("pay")


def test_the_pages_of_a_distributed_queue_are_live_and_count_its_shards(scene: Scene, page: Page) -> None:
    with sync.Client.open(scene.ann.socket) as ann, sync.Client.open(scene.daemons["bob"].socket) as bob:
        show(page, "queues", "thumbnails")
        bob.queues.of("team").create("later")
        expect(page.get_by_role("table", name="Queues on other members")).to_contain_text("later")
        bob.queues.of("team").delete("later")
        queues = ann.queues.of("team")
        queues.create("spread", {"partitions": 2}, nodes=[scene.ids["ann"], scene.ids["bob"]])
        queues.create_channel("spread", "billing")
        queues.publish_many("spread", [b"job"] * 40)
        show(page, "queues", "distributed")
        show(page, "queue?realm=team&name=spread", "sums over 2 shards")
        page.screenshot(path=PICTURES / "queue-distributed.png")
        page.get_by_role("link", name="billing").click()
        expect(page.locator(".page")).to_contain_text("has no consumer")
        with bob.queues.at(scene.ids["ann"]).consume("spread", "billing"):
            expect(page.get_by_role("table", name="Consumers")).to_contain_text("bob")
            expect(page.get_by_role("table", name="Channel")).to_contain_text("active")
            page.screenshot(path=PICTURES / "channel-consumers.png")
            click(page, "Empty billing")
            expect(page.locator("dialog")).to_contain_text("currently 40 messages")
        queues.delete("spread")


def test_a_link_works_once_and_a_logout_ends_the_login(scene: Scene, page: Page) -> None:
    link = scene.link()
    click(page, "Log out")
    expect(page.get_by_role("heading", name="Log in to dep2p")).to_be_visible()
    page.goto(link)
    expect(connection(page)).to_have_text("live")
    assert "token" not in page.url and page.evaluate("document.cookie") == ""
    with scene.ann.http() as http:
        http.delete("/v1/dashboard/logins")
    expect(page.get_by_role("heading", name="Log in to dep2p")).to_be_visible()
    page.goto(link)
    expect(page.get_by_role("alert")).to_contain_text("this link was already used")
    assert not findings(page, "login")


def test_a_person_publishes_requests_sends_and_puts_by_hand(scene: Scene, page: Page) -> None:
    show(page, "send", "Publish")
    submit(page, "Subscribe", topic="chat")
    expect(page.get_by_text("Listening.")).to_be_visible()
    expect(submit(page, "Publish", topic="chat", data="grüße")).to_contain_text(re.compile("Published to [1-9]"))
    expect(page.get_by_role("table", name="Messages")).to_contain_text("grüße")
    expect(submit(page, "Request", name="greet", data="ann")).to_contain_text("hello ann")
    expect(submit(page, "Send reliably", name="a.memo", peer=scene.ids["dave"])).to_contain_text("Accepted as")
    expect(submit(page, "Put into a queue", queue="missing").get_by_role("alert")).to_contain_text("missing")
    assert not findings(page, "send-used")
    page.get_by_role("form", name="Put into a queue").get_by_label("Realm").select_option("")
    expect(submit(page, "Put into a queue", queue="thumbnails")).to_contain_text("Stored as")
    show(page, "outbox?filter=a.memo", "memo")
    click(page, "Give up")
    click(page.get_by_role("dialog"), "Give up")
    expect(page.get_by_text("Dropped 1 message.")).to_be_visible()


def test_markup_of_a_member_stays_text(scene: Scene, page: Page) -> None:
    show(page, f"topic?realm=team&name={quote(MARKUP)}", "eve")
    expect(page.get_by_role("heading", level=1)).to_contain_text(MARKUP)
    click(page, "Follow")
    expect(page.get_by_text("Listening.")).to_be_visible()
    scene.daemons["eve"].post(f"/v1/topics/{quote(MARKUP)}/messages", {"data": f"{MARKUP}\u202e", "encoding": "utf-8"})
    expect(page.get_by_role("table", name="Messages")).to_contain_text(MARKUP + r"\u{202e}")
    click(page, "Show its spread")
    expect(page.get_by_role("table", name="Spread").get_by_role("row", name="this node")).to_contain_text("arrived")
    expect(page.get_by_text(re.compile("its author, eve|eve wrote the message"))).to_be_visible()
    assert page.locator("main img").count() == 0 and not findings_in_each_look(page, "topic-followed")
    with pytest.raises(Error, match="TrustedHTML"):  # also if a page of the future forgets itself
        page.evaluate("text => { document.body.innerHTML = text }", MARKUP)


@pytest.mark.long
def test_a_dead_letter_is_replayed_and_deleting_the_others_asks_for_the_name(scene: Scene, page: Page) -> None:
    show(page, "dead-letters", "mail")
    page.get_by_role("link", name="mail").click()
    page.get_by_role("row").filter(has_text="timeout after").get_by_role("checkbox").check()
    click(page, "Replay 1 selected")
    expect(page.get_by_text("Replayed 1 dead letter.")).to_be_visible()
    click(page, "Delete all 2")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("button", name="Delete all 2")).to_be_disabled()
    assert not findings(page, "dialog")
    dialog.get_by_label("Type workers to confirm").fill("workers")
    click(dialog, "Delete all 2")
    expect(page.get_by_text("No dead letters here.")).to_be_visible()
    (channel,) = scene.ann.get("/v1/queues/mail")["channels"]
    assert (channel["ready"], channel["dead"]) == (1, 0)


def test_a_queue_is_made_paused_emptied_and_deleted(scene: Scene, page: Page) -> None:
    show(page, "queues", "invoices")
    click(page, "Create")
    page.get_by_label("Name").fill("scratch")
    page.keyboard.press("Enter")
    page.get_by_role("link", name="scratch").click()
    scene.ann.post("/v1/queues/scratch/channels/one?realm=team")
    scene.ann.post("/v1/queues/scratch/messages?realm=team", {"body": "/wA="})
    for button in ("Peek", "Pause one", "Resume one", "Pause the queue", "Resume the queue"):
        click(page, button)
    expect(page.get_by_role("table", name="Oldest messages")).to_contain_text("ff 00")
    for button, verb, name, then in (
        ("Empty one", "Empty", "one", "Dropped 1 message."),
        ("Delete the queue", "Delete the queue", "scratch", "invoices"),
    ):
        click(page, button)
        page.get_by_label(f"Type {name} to confirm").fill(name)
        click(page.get_by_role("dialog"), verb)
        expect(page.get_by_role("main")).to_contain_text(then)
    assert [each["name"] for each in scene.ann.get("/v1/queues?realm=team")["queues"]] == ["sales"]


@pytest.mark.long
def test_the_keyboard_filters_and_sorts_and_the_address_keeps_both(page: Page) -> None:
    show(page, "settings", "1–50 of")
    click(page, "Next")
    expect(page.get_by_text("51–100 of")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("dashboard.l")
    names = page.locator("tbody td:first-child")
    expect(names).to_have_text(["dashboard.listen", "dashboard.login_ttl_s"])
    expect(page.get_by_role("searchbox")).to_be_focused()
    for key in ("Tab", "Tab", "Enter"):
        page.keyboard.press(key)
    expect(page.locator("th[aria-sort=ascending]")).to_have_text("Setting")
    page.keyboard.press("Enter")
    page.reload()
    expect(names).to_have_text(["dashboard.login_ttl_s", "dashboard.listen"])


@pytest.mark.long
def test_netcheck_shows_the_path_to_each_member(page: Page) -> None:
    show(page, "netcheck", "Listens at")
    click_until(page, "Run the check", page.get_by_role("row", name=re.compile(r"^carol .* relayed by bob")))
    assert not findings_in_each_look(page, "netcheck-run")


def test_a_read_only_login_has_no_buttons_that_change_anything(scene: Scene, page: Page) -> None:
    page.goto(scene.link(read_only=True))
    expect(page.get_by_text("read-only")).to_be_visible()
    for address, text in (("members", "bob"), ("queue?realm=&name=thumbnails", "max_attempts"), ("failed", "orders")):
        show(page, address, text)
        assert page.locator(".page button:not(th button)").count() == 0


def test_another_site_of_the_same_browser_gets_nothing(scene: Scene, page: Page) -> None:
    """A program on another port is the same site for cookies: it gets the cookie, and makes the browser send it."""
    cookies: list[str] = []

    class Site(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            cookies.append(self.headers.get("cookie", ""))
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()

    base = page.url.partition("#")[0]
    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as site, closing(page.context.new_page()) as other:
        threading.Thread(target=site.serve_forever, args=(0.05,), daemon=True).start()
        other.goto(f"http://127.0.0.1:{site.server_port}/")
        site.shutdown()
        forged = {"method": "POST", "mode": "no-cors", "credentials": "include", "body": '{"name": "forged"}'}
        other.evaluate("([url, options]) => fetch(url, options).catch(() => {})", [f"{base}v1/queues", forged])
        with scene.ann.http() as http:
            assert 'event="dashboard_refused_D6023"' in http.get("/metrics").text
            assert http.get("/v1/queues/forged").status_code == 404
        assert "dep2p_" in cookies[0]
        assert httpx.get(f"{base}v1/status", headers={"cookie": cookies[0]}, trust_env=False).status_code == 401
        rebound = other.goto(f"http://rebound.test:{urlsplit(base).port}/")
        assert rebound is not None and rebound.status == 403


@pytest.mark.long
def test_a_member_comes_back_and_dies_before_the_viewers_eyes(scene: Scene, page: Page) -> None:
    show(page, "members", "dave")
    state = page.get_by_role("row").filter(has=page.get_by_text("dave", exact=True)).locator(".state").first
    expect(state).to_have_text("down")
    scene.start("dave").wait_ready(2 * WAIT_S)
    scene.connect("dave")
    expect(state).to_have_text("up")
    click_until(page, "Ping dave", page.get_by_text("dave answered in"))
    scene.kill("dave")
    expect(state).to_have_text("down")


@pytest.mark.long
def test_an_admin_invites_rotates_sets_a_role_and_removes_a_member(scene: Scene, page: Page) -> None:
    dialog, main = page.get_by_role("dialog"), page.get_by_role("main")
    show(page, "realms", "governed")
    click(page, "Rotate team")
    click(dialog, "Rotate")
    expect(main).to_contain_text("has begun")
    click(page, "Invite to team")
    dialog.get_by_label("Name").fill("laptop")
    click(dialog, "Invite")
    expect(main).to_contain_text("Send this as you would a password")
    show(page, "invites", "laptop")
    assert not findings_in_each_look(page, "invites")
    click(page, "Withdraw")
    click(dialog, "Withdraw")
    expect(page.get_by_role("table")).to_contain_text("withdrawn")
    show(page, "members", "eve")
    click(page, "Set role of dave")
    dialog.get_by_role("combobox").select_option("reader")
    click(dialog, "Set role")
    expect(dialog).to_contain_text("dave does not answer")
    click(dialog, "Set role")
    expect(page.get_by_role("table")).to_contain_text("reader")
    holding = {"what": "partition 2 of the queue '<b>orders</b>'", "command": "dep2p queue move orders 2 MEMBER"}
    page.route("**/holdings*", lambda route: route.fulfill(json={"holdings": [holding]}), times=1)
    click(page, "Remove eve")
    expect(dialog).to_contain_text(f"This cuts off {holding['what']}. To move it first: {holding['command']}")
    click(dialog, "Cancel")
    click(page, "Remove eve")
    dialog.get_by_label("Reason").fill("writes markup")
    dialog.get_by_label("to confirm").fill(scene.ids["eve"][-6:])
    click(dialog, "Remove")
    expect(main).to_contain_text("Removed eve.")
    show(page, "removals", "writes markup")
    assert scene.state_of("eve") != "up" and not findings_in_each_look(page, "removals")


@pytest.mark.long
def test_the_page_says_that_its_daemon_is_dead_and_goes_on_after_the_restart(scene: Scene, page: Page) -> None:
    show(page, "queues", "1,284")
    scene.ann.end(signal.SIGKILL)
    with socket.socket() as kept:  # else the kernel may give the port to another test meanwhile
        kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        kept.bind(("127.0.0.1", urlsplit(page.url).port))
        expect(page.get_by_role("alert")).to_contain_text("This page shows the state of")
        assert not findings(page, "offline")
        scene.start("ann").wait_ready(2 * WAIT_S)
    expect(connection(page)).to_have_text("live")
    expect(page.get_by_role("row").filter(has_text="invoices")).to_contain_text("1,284")
    until(lambda: scene.state_of("bob") == "up", "ann is back in the realm")


@pytest.mark.long
def test_mqtt_clients_and_their_topics_are_shown_in_mqtts_spelling(browser: Browser) -> None:
    port = free_port()
    with (
        directory_in(Realm.generate("farm")) as place,
        closing(DaemonProcess(Path(place), "--set", f"mqtt.listen=127.0.0.1:{port}")) as daemon,
        closing(browser.new_page()) as page,
    ):
        page.goto(daemon.wait_ready().post("/v1/dashboard/logins", {})["url"])
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(connect_packet(MARKUP) + packet(0x82, b"\0\1\0" + string("v1.0/+/temp") + b"\1"))
            expect(page.get_by_text("MQTT clients: 1 of 1 connected")).to_be_visible()
            expect(page.get_by_role("row").filter(has_text=MARKUP)).to_contain_text("v1.0/+/temp")
            assert not findings(page, "overview-with-mqtt")
            page.get_by_role("navigation").get_by_role("link", name="Topics", exact=True).click()
            expect(page.get_by_text("(MQTT: v1.0/+/temp)")).to_be_visible()


def test_a_capture_shows_its_history_and_what_deleting_it_would_lose(scene: Scene, page: Page) -> None:
    show(page, "queues", "capturing")
    expect(page.get_by_role("row").filter(has_text="capturing")).to_contain_text("37")
    page.screenshot(path=PICTURES / "captures.png")
    show(page, "queue?realm=team&name=sales", "37 messages")
    expect(page.locator(".page")).to_contain_text("no time limit")
    expect(page.get_by_role("table", name="Named readers").locator("[data-title=Lag]")).to_have_text("30")
    expect(page.get_by_role("table", name="Other copies")).to_contain_text(scene.ids["bob"][-6:])
    expect(page.locator(".page")).to_contain_text(re.compile(r"Since\d"))
    assert not findings(page, "capture")
    click(page, "Delete the queue")
    expect(page.get_by_role("dialog")).to_contain_text(re.compile(r"37 messages .* since .*audit.*The copies on"))
    click(page, "Cancel")
