"""The pages say what the node has done, and offer only what it may do. Pictures go to build/screenshots/."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from functools import partial

import anyio
import pytest
from anyio.from_thread import start_blocking_portal
from playwright.sync_api import expect

from bench.harness.servers import free_port
from dep2p import HandlerError
from dep2p.calls import durable_retries
from dep2p.client import Client
from dep2p.daemon.http.certificate import make_certificate
from tests.daemon.dashboard.browser_setup import click, connection, submit
from tests.daemon.dashboard.pair_setup import confirm, logged_calls, look, reject_all, row_of
from tests.daemon.dashboard.scene import WAIT_S, until
from tests.daemon.dashboard.views import show
from tests.daemon.processes import DaemonProcess
from tests.docs.howto.pages import text_of
from tests.storage.servers import missing

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


def submit_in_zoo(page, title, **values):
    page.get_by_role("form", name=title).get_by_label("Realm").select_option("zoo")
    return submit(page, title, **values)


def test_a_shard_names_its_queue_and_cannot_be_deleted(pair, web, log_in):
    queues = web.queues.of("zoo")
    shard = queues.create("dist", {"partitions": 1}, nodes=[pair.ann_id]).info().shards[0].shard
    queues.publish_many("dist", [b"job"] * 5)
    page = log_in(pair.ann)
    show(page, "overview", f"{shard} (shard of dist on web-1)")
    expect(page.locator(".page")).to_contain_text("that queue on its controller")
    look(page, "shard-finding")
    show(page, "queues", "shard of dist on web-1")
    look(page, "shard-listed")
    show(page, f"queue?realm=zoo&name={shard}", "This is a shard of the queue dist on web-1")
    expect(page.get_by_role("button", name=re.compile("Delete|Pause"))).to_have_count(0)
    look(page, "shard")
    with pair.ann.http() as http:
        assert http.delete(f"/v1/queues/{shard}?realm=zoo").json()["code"] == "D5207"
    for words in (["queue", "ls", "--realm", "zoo"], ["top", "queues", "--once"]):
        command = [sys.executable, "-m", "dep2p", "--data-dir", pair.ann.data_dir, *words]
        assert "shard of dist on web-1" in subprocess.check_output(command, text=True)
    queues.delete("dist")
    assert "code" in pair.ann.get(f"/v1/queues/{shard}?realm=zoo")


def test_a_paused_channel_hides_no_other_and_counts_what_matches(pair, ann, log_in):
    ann.queues.create("mail")
    ann.queues.create_channel("mail", "all")
    ann.queues.create_channel("mail", "urgent", filter="tag = urgent")
    ann.queues.pause("mail", "urgent")
    ann.queues.publish_many("mail", [b"letter"] * 30)
    page = log_in(pair.ann)
    show(page, "overview", "without a consumer in mail (channel all)")
    expect(page.locator(".page")).not_to_contain_text("paused")
    ann.queues.publish("mail", b"alarm", tags=["urgent"])
    expect(page.locator(".page")).to_contain_text("paused while messages are waiting in mail (channel urgent)")
    show(page, "queue?realm=&name=mail", "urgent")
    expect(page.get_by_role("table", name="Channels").locator("[data-title=Waiting]")).to_have_text(["31", "1"])
    ann.queues.delete("mail")


def test_giving_up_says_that_the_handler_may_still_get_the_message(pair, web, log_in):
    has_begun, may_end = threading.Event(), threading.Event()

    @web.on_notify("slow", realm="zoo")
    def handle(_message):
        has_begun.set()
        may_end.wait(WAIT_S)

    web.handlers_ready()
    page = log_in(pair.ann)
    sent = pair.ann.post("/v1/deliveries", {"peer": "web-1", "realm": "zoo", "name": "slow", "data": ""})
    try:
        assert has_begun.wait(WAIT_S)
        show(page, "outbox?filter=slow", "slow")
        confirm(page, "Give up")
        expect(page.locator(".outcome")).to_contain_text("it may still be handled")
    finally:
        may_end.set()
    assert re.search(f"outbox/drop.*{sent['id']}.*may_arrive=True", logged_calls(pair.ann))
    pair.ann.post("/v1/outbox/drop", {"all": True, "failed": True})


def test_creating_and_sending_say_what_happened(pair, ann, log_in):
    page = log_in(pair.ann)
    show(page, "queues", "Queues on this node")
    for name, said in (("twice", "Created the queue"), ("twice", "exists already"), ("..", "cannot address")):
        click(page, "Create")
        page.get_by_label("Name").fill(name)
        page.get_by_label("Realm").select_option("")
        click(page.get_by_role("dialog"), "Create")
        expect(page.locator(".outcome")).to_contain_text(said)
    assert ".." not in [each.name for each in ann.queues.listing()]
    ann.queues.delete("twice")
    show(page, "send", "Send reliably")
    form = submit_in_zoo(page, "Send reliably", name="memo", peer="gone", data="a secret")
    expect(form).to_contain_text("It expires unless the member handles it within 30d")
    assert "name='memo'" in logged_calls(pair.ann) and "a secret" not in logged_calls(pair.ann)
    for failed in (False, True):
        pair.ann.post("/v1/outbox/drop", {"all": True, "failed": failed})


def test_the_outbox_has_the_total_of_each_member(pair, log_in):
    async def send_all():
        async with Client.open(pair.ann.socket) as client, anyio.create_task_group() as tasks:
            for _ in range(1_507):
                tasks.start_soon(partial(client.send, pair.gone_id, "bulk", b"", realm="zoo", reliable=True))

    with start_blocking_portal() as portal:  # Playwright has this thread's event loop
        portal.call(send_all)
    page = log_in(pair.ann)
    try:
        show(page, "outbox", "Waiting (1,507)")
        expect(page.get_by_role("heading", name="Waiting messages")).to_contain_text("1,507")
        expect(page.get_by_role("table", name="Waiting for each member")).to_contain_text(re.compile("gone.*1,507"))
        page.get_by_role("searchbox").fill(":15")
        expect(page.get_by_role("table", name="Waiting messages").locator("tbody tr")).not_to_have_count(50)
        look(page, "outbox-long")
    finally:
        for failed in (False, True):
            pair.ann.post("/v1/outbox/drop", {"all": True, "failed": failed})


def test_a_machine_in_two_realms_is_one_member(pair, log_in):
    page = log_in(pair.web)
    expect(page.get_by_role("link", name="Members up").locator("strong")).to_have_text("1")


@pytest.mark.long
def test_messages_that_no_other_copy_has_are_counted(pair, ann, web, log_in):
    for client in (ann, web):
        client.queues.of("zoo").create("sales", {"capture": "shop.>"})
    until(lambda: ann.queues.of("zoo").info("sales").copies, "the copies know each other")
    page = log_in(pair.ann)
    pair.web.send_signal(signal.SIGSTOP)
    try:
        for number in range(3):
            ann.publish_reliably("shop.placed", number, realm="zoo")
        show(page, "overview", "no other copy has confirmed 3 messages")
        look(page, "unconfirmed")
        show(page, "queue?realm=zoo&name=sales", "Only here3 messages")
        expect(page.get_by_role("table", name="Other copies")).to_contain_text("web-1")
        look(page, "unconfirmed-capture")
    finally:
        pair.web.send_signal(signal.SIGCONT)
    show(page, "queue?realm=zoo&name=sales", "Only here0 messages")
    for client in (ann, web):
        client.queues.of("zoo").delete("sales")


def test_a_dead_letter_is_read_whole(pair, ann, log_in):
    lines, binary, long = "to:   ann\n  cc: bob", bytes(range(256)), b"long " * 20_000
    ann.queues.create("post")
    ann.queues.publish("post", lines.encode(), key="user-7", headers={"trace": "abc"})
    ann.queues.publish_many("post", [binary, long])
    reject_all(ann.queues, "post", 3)
    page = log_in(pair.ann)
    show(page, "letters?realm=&name=post&channel=workers", "Traceback")
    first = page.locator("tbody tr").first
    assert first.locator("[data-title=Payload]").inner_text() == lines
    expect(first).to_contain_text(re.compile('Size 19 B.*Key user-7.*Header trace: "abc"'))
    expect(first.locator("[data-title=Number]")).to_have_text("1")
    for button, body in zip(page.get_by_role("button", name="Download").all(), (binary, long), strict=True):
        with page.expect_download() as download:
            button.click()
        assert download.value.path().read_bytes() == body
    look(page, "letters-whole")
    ann.queues.delete("post")


def test_deleting_the_last_page_shows_the_first_and_emptying_refreshes_the_oldest(pair, ann, log_in):
    ann.queues.create("bulk")
    ann.queues.publish_many("bulk", [b"bad"] * 51)
    reject_all(ann.queues, "bulk", 51)
    ann.queues.publish("bulk", b"still waiting")
    page = log_in(pair.ann)
    show(page, "letters?realm=&name=bulk&channel=workers", "The oldest come first")
    click(page, "Next")
    expect(page.locator("tbody tr")).to_have_count(1)
    page.get_by_label("Select this page").check()
    confirm(page, "Delete 1 selected", typed="workers")
    expect(page.locator("tbody tr")).to_have_count(50)
    show(page, "queue?realm=&name=bulk", "Oldest messages")
    click(page, "Peek")
    expect(page.locator(".page")).to_contain_text("still waiting")
    confirm(page, "Empty workers", "Empty", typed="workers")
    expect(page.locator(".page")).to_contain_text("The queue is empty.")
    assert re.search("bulk/empty.*channel='workers'.*messages=1", logged_calls(pair.ann))
    ann.queues.delete("bulk")


def test_live_topics_keeps_its_pattern_and_shows_a_publish_of_its_own_node(pair, ann, log_in):
    page, topic = log_in(pair.ann), "plant." + "w" * 200
    show(page, "live-topics?realm=zoo", "Topics with messages")
    submit(page, "Follow a pattern", pattern="plant.>.x")
    expect(page.get_by_role("alert")).to_be_visible()
    expect(page.locator(".page")).not_to_contain_text("subscribes to plant")
    page.get_by_label("Pattern", exact=True).fill("plant.>")
    click(page, "Follow")
    for is_back in (False, True):
        expect(page.locator(".page")).to_contain_text("This node subscribes to plant.> while")
        ann.publish(topic, b"21.5", realm="zoo")
        expect(page.locator("tbody")).to_contain_text("21.5")
        if not is_back:
            look(page, "live-topics-long")
            name, number = (page.locator(each).first.bounding_box() for each in ("tbody a", "td.numeric"))
            assert name["x"] + name["width"] <= number["x"]
            page.locator("tbody a").click()
            expect(page.get_by_role("heading", name="Mesh")).to_be_visible()
            page.go_back()


def test_forms_take_names_and_queues_on_other_members(pair, web, log_in):
    web.on_request("greet", realm="zoo")(lambda request: b"hello " + request.body)
    web.handlers_ready()
    web.queues.of("zoo").create("remote")
    page = log_in(pair.ann)
    show(page, "send", "Request")
    for text in ("web-1", f"…{pair.web_id[-6:]}"):
        form = submit_in_zoo(page, "Request", name="greet", peer=text, data=text)
        expect(form).to_contain_text(re.compile(f"web-1 .* answered in .*hello {text}"))
    expect(submit_in_zoo(page, "Put into a queue", queue="remote", data="job")).to_contain_text("on web-1")
    assert web.queues.of("zoo").info("remote").messages == 1
    look(page, "send-named")
    show(page, "queues", "Queues on other members")
    expect(page.get_by_role("table", name="Queues on other members")).to_contain_text("web-1")
    web.queues.of("zoo").delete("remote")


def test_a_page_offers_only_what_the_role_allows(pair, log_in):
    page = log_in(pair.web)
    show(page, "members", "admin")
    expect(page.locator("tbody").get_by_role("button", name=re.compile("Remove|Set role"))).to_have_count(0)
    show(page, "send", "Publish")
    for title, realms in (("Publish", ["zoo"]), ("Request", ["zoo"]), ("Subscribe", ["farm", "zoo"])):
        expect(page.get_by_role("form", name=title).locator("option")).to_have_text(realms)


def test_a_failing_reader_is_shown_and_its_messages_are_retried_and_dropped(pair, ann, web, log_in, monkeypatch):
    monkeypatch.setattr(durable_retries, "_PATIENCE_S", 0.0)  # else the program first retries for a minute
    bad, stored = {b"north is NaN", b"south is NaN"}, []
    queues = ann.queues.of("zoo")
    queues.create("readings", {"capture": "sensors.>"})

    @web.on_message("sensors.>", realm="zoo", durable="database", order_by="topic", concurrency=2)
    def store(message):
        if message.body in bad:
            raise KeyError("a secret")
        stored.append(message.body)

    web.handlers_ready()
    for topic, body in (("north", b"north is NaN"), ("north", b"21"), ("south", b"south is NaN")):
        ann.publish_reliably(f"sensors.{topic}", body, realm="zoo")
    page = log_in(pair.ann)
    show(page, "queue?realm=zoo&name=readings", "failing")
    expect(row_of(page, "Named readers", "database").locator("[data-title='Keys waiting']")).to_have_text("2")
    look(page, "failing-reader")
    command = [sys.executable, "-m", "dep2p", "--data-dir", pair.ann.data_dir, "queue"]
    assert "2 set aside" in subprocess.check_output([*command, "info", "readings", "--realm", "zoo"], text=True)
    page.get_by_role("link", name="2 set aside by database").click()
    expect(row_of(page, "Set aside", "sensors.north")).to_contain_text(re.compile(r"north is NaN.*B\d+KeyErrorlater"))
    look(page, "set-aside")
    bad.remove(b"north is NaN")
    page = log_in(pair.web)
    # The finding takes five minutes, so the reader's node gets it in one planted view.
    place = {"realm": "zoo", "queue": "readings", "durable": "database", "peer": pair.ann_id}
    finding = {"level": "warn", "text": "It has set aside 2", "todo": "", "table": "queues", "set_aside": place}
    view = json.dumps(pair.web.get("/v1/monitor?history=1") | {"attention": [finding]})
    page.route("**/monitor/events?history=1*", lambda route: route.fulfill(body=f"data: {view}\n\n"))
    page.reload()
    page.get_by_role("link", name=finding["text"]).click()
    click(page, "Retry the message on sensors.south")
    expect(page.locator(".outcome")).to_contain_text("to try 1 message again now")
    page = log_in(pair.ann)
    show(page, "set-aside?name=readings&realm=zoo&durable=database", "south is NaN")
    confirm(page, "Drop the message on sensors.south", "Drop")
    expect(page.locator(".outcome")).to_contain_text("Dropped 1 message.")
    subprocess.check_call([*command, "durable", "retry", "readings", "database", "--realm", "zoo"])
    expect(page.locator(".page")).to_contain_text("No message is set aside.")
    until(lambda: stored == [b"north is NaN", b"21"], "the key goes on")
    queues.delete("readings")


def test_a_capture_says_what_a_pause_stops_takes_a_publish_and_refuses_a_put(pair, ann, log_in):
    queues = ann.queues.of("zoo")
    queues.create("doors", {"capture": "door.>"})
    page = log_in(pair.ann)
    show(page, "queue?realm=zoo&name=doors", "History")
    click(page, "Pause its channels")
    for place in (".outcome", ".page"):
        expect(page.locator(place)).to_contain_text("its durable readers go on receiving")
    look(page, "capture-paused")
    show(page, "queues", "channels paused")
    show(page, "send", "Publish")
    expect(submit_in_zoo(page, "Publish", topic="door.1")).to_contain_text(
        "Published to the capture doors on this node."
    )
    expect(submit_in_zoo(page, "Publish", topic="window.1")).to_contain_text("no neighbour, subscription or capture")
    expect(submit_in_zoo(page, "Put into a queue", queue="doors")).to_contain_text("no durable reader would get")
    look(page, "send-capture")
    until(lambda: (info := queues.info("doors")).messages + info.kept == 1, "it has stored only the publish")
    queues.delete("doors")


def test_the_outbox_shows_storage_and_expiry_and_a_stale_row_is_no_success(pair, web, log_in):
    @web.on_notify("pay", realm="zoo")
    def refuse(message):
        raise HandlerError(f"cannot pay {message.body}")

    web.handlers_ready()
    for peer, name in ((pair.gone_id, "later"), (pair.web_id, "pay")):
        call = {"peer": peer, "realm": "zoo", "name": name, "data": "card 4711", "encoding": "utf-8", "ttl_s": 7_200}
        pair.ann.post("/v1/deliveries", call)
    page = log_in(pair.ann, read_only=True)
    show(page, "failed", "a read-only login cannot see why")
    expect(page.locator(".page")).not_to_contain_text("4711")
    show(page, "failed?filter=4711", "No row matches")
    page = log_in(pair.ann)
    show(page, "outbox", "Storage")
    expect(row_of(page, "Waiting messages", "later").locator("[data-title='Expires in']")).to_contain_text("1h 5")
    expect(row_of(page, "Storage", "all messageszoo")).to_contain_text(re.compile(r"on disk[\d.]+ K?i?B[\d.]+ [MG]iB"))
    look(page, "outbox-storage")
    show(page, "failed", "cannot pay b'card 4711'")
    click(page, "Send again")
    expect(page.locator(".outcome")).to_contain_text("again, with a new time to live of 2h")
    until(lambda: pair.ann.get("/v1/outbox?failed=1")["items"], "it has failed again")
    page.reload()
    expect(page.locator(".page")).to_contain_text("cannot pay")
    click(page, "Freeze")
    for failed in (False, True):
        pair.ann.post("/v1/outbox/drop", {"all": True, "failed": failed})
    click(page, "Send again")
    expect(page.get_by_role("alert")).to_contain_text("“Send again” did not complete: Nothing was sent")


def test_removing_the_member_with_the_only_copy_of_a_capture_says_so(pair, ann, web, log_in):
    web.queues.of("zoo").create("lone", {"capture": "lone.>"})
    until(lambda: ann.queues.hosts("lone", realm="zoo"), "ann knows the capture")
    page = log_in(pair.ann)
    show(page, "members?filter=zoo", "web-1")
    click(page, "Remove web-1")
    expect(page.get_by_role("dialog")).to_contain_text("the only copy of the capture of 'lone.>'")
    web.queues.of("zoo").delete("lone")


def test_the_backticks_of_a_handler_or_a_name_make_no_command(pair, web, log_in):
    words = "run `dep2p stop`"

    @web.on_notify("mend", realm="zoo")
    @web.on_request("mend", realm="zoo")
    def refuse(message):
        raise HandlerError(words)

    web.handlers_ready()
    pair.ann.post("/v1/deliveries", {"peer": pair.web_id, "realm": "zoo", "name": "mend", "data": ""})
    page = log_in(pair.ann)
    show(page, "failed", words)
    pair.ann.post("/v1/outbox/drop", {"all": True, "failed": True})
    show(page, "send", "Request")
    expect(submit_in_zoo(page, "Request", peer="web-1", name="mend")).to_contain_text(words)
    advised = shlex.join(["dep2p", "subscribe", "t", "--durable", f"it's {words}"])
    finding = {"kind": "delays", "level": "warn", "text": words, "todo": f"Run `{advised}`.", "table": "queues"}
    view = json.dumps(pair.ann.get("/v1/monitor?history=1") | {"attention": [finding]})
    page.route("**/monitor/events?history=1*", lambda route: route.fulfill(body=f"data: {view}\n\n"))
    show(page, "overview", words)
    expect(page.locator(".findings .command")).to_have_text([advised])


def test_a_batch_shows_its_progress_and_failures(pair, ann, log_in):
    with ann.queues.create("render").submit_many([b"frame"] * 4, name="film"):
        until(lambda: ann.queues.info("render").messages == 4, "the jobs are submitted")
    reject_all(ann.queues, "render", 1)
    page = log_in(pair.ann)
    show(page, "queue?realm=&name=render", "Batches")
    expect(row_of(page, "Batches", "film")).to_contain_text(re.compile("failing1 of 4 ended010"))
    look(page, "batch")
    ann.queues.delete("render")


def test_a_distributed_queue_counts_all_shards_and_says_which_part_of_an_action_happened(pair, ann, log_in):
    queues = ann.queues.of("zoo")
    shards = queues.create("orders", {"partitions": 2}, nodes=[pair.ann_id, pair.web_id]).info().shards
    for number in range(12):
        queues.publish("orders", b"order", key=str(number))
    here = queues.info(shards[0].shard).messages
    assert 0 < here < 12
    page = log_in(pair.ann)
    show(page, "queues", "distributed")
    expect(row_of(page, "Queues on this node", "distributed").locator("[data-title=Waiting]")).to_have_text("12")
    look(page, "queues-distributed")
    show(page, "queue?realm=zoo&name=orders", "Unfinished12 messages")
    expect(row_of(page, "Shards", shards[1].shard)).to_contain_text("web-1")
    look(page, "shards")
    show(page, "members?filter=zoo", "web-1")
    click(page, "Remove web-1")
    expect(page.get_by_role("dialog")).to_contain_text(re.compile("This cuts off partition .*orders.*queue move"))
    look(page, "remove-holder")
    click(page, "Cancel")
    with queues.consume("orders", "workers", count=12) as messages:
        for message in messages:
            message.reject("no")
    show(page, "overview", "12 dead letters in orders (channel workers)")
    expect(page.locator(".figure").filter(has_text="Dead letters").locator("strong")).to_have_text("12")
    show(page, "dead-letters", "orders")
    look(page, "dead-letters-distributed")
    page.get_by_role("link", name="12 dead letters of workers").click()
    click(page, "Replay all 12")
    pair.web.end()
    try:
        click(page.get_by_role("dialog"), "Replay all 12")
        alert = page.locator(".outcome").get_by_role("alert")
        expect(alert).to_contain_text(
            f"“Replay all 12” did not complete: the chosen dead letters ({here}) of partition"
        )
        expect(alert).not_to_contain_text("`")
        look(page, "replayed-in-part")
        show(page, "queue?realm=zoo&name=orders", "unreachable")
        click(page, "Pause the queue")
        expect(alert).to_contain_text(re.compile("“Pause the queue” did not complete: the change is recorded"))
        expect(alert).not_to_contain_text("stream send")
    finally:
        pair.start_web_again()
    queues.delete("orders")


def test_an_ended_login_says_why_and_takes_even_a_frozen_page_away(pair, ann, log_in):
    ann.queues.create("private")
    ann.queues.publish("private", b"a secret")
    page = log_in(pair.ann)
    show(page, "queue?realm=&name=private", "Oldest messages")
    click(page, "Peek")
    expect(page.locator(".page")).to_contain_text("a secret")
    click(page, "Freeze")
    expect(connection(page)).to_have_text("frozen")
    with pair.ann.http() as http:
        http.delete("/v1/dashboard/logins")
    expect(page.get_by_role("alert")).to_contain_text("an operator has ended all logins")
    expect(page.locator("body")).not_to_contain_text("a secret")
    look(page, "login-ended")
    ann.queues.delete("private")


def test_live_topics_keeps_its_realm_over_a_restart(pair, log_in):
    page = log_in(pair.ann)
    show(page, "live-topics", "Topics with messages")
    current = page.get_by_role("navigation", name="Realm").locator("[aria-current]")
    before = current.inner_text()
    pair.ann.end()
    expect(connection(page)).to_have_text("offline")
    pair.start_ann_again()
    expect(connection(page)).to_have_text("live")
    assert current.inner_text() == before and f"realm={before}" in page.url


def test_a_browser_logs_in_through_nginx_with_tls_and_a_prefix(tmp_path, log_in):
    program = shutil.which("nginx") or shutil.which("/usr/sbin/nginx") or missing("no nginx: make services")
    host = f"ops.test:{free_port()}"  # the browser finds names below .test on this machine
    page = text_of("monitoring", since="From another machine", until="In a terminal")
    text = page.replace("ops.example.org", host).replace(":4782", f":{free_port()}")
    blocks = dict(re.findall(r"```(toml|nginx)\n(.*?)```", text, re.S))
    (tmp_path / "d").mkdir(mode=0o700)
    (tmp_path / "d/config.toml").write_text(blocks["toml"])
    make_certificate(tmp_path / "cert.pem", tmp_path / "key.pem", ["ops.test"])
    paths = " ".join(f"{each}_temp_path {each};" for each in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (tmp_path / "nginx.conf").write_text(
        f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} server {{"
        f"listen {host.replace('ops.test', '127.0.0.1')} ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem;\n"
        f"{blocks['nginx']} }} }}"
    )
    with ExitStack() as stack:
        nginx = stack.enter_context(subprocess.Popen([program, "-e", "stderr", "-p", tmp_path, "-c", "nginx.conf"]))
        stack.callback(nginx.terminate)
        daemon = stack.enter_context(closing(DaemonProcess(tmp_path / "d", "--set", "node.port_mapping=off")))
        until((tmp_path / "pid").exists, "nginx listens")
        page = log_in(daemon.wait_ready(3 * WAIT_S))
        assert page.url == f"https://{host}/dep2p/#/overview"
        (cookie,) = page.context.cookies()
        assert (cookie["path"], cookie["secure"], cookie["httpOnly"]) == ("/dep2p/", True, True)
        show(page, "queues", "This node hosts no queue")
        click(page, "Create")
        page.get_by_label("Name").fill("through")
        page.keyboard.press("Enter")
        expect(page.get_by_role("link", name="through")).to_be_visible()
        daemon.post("/v1/queues", {"name": "unasked"})  # only the feed can bring this one
        expect(page.get_by_role("link", name="unasked")).to_be_visible()
        click(page, "Log out")
        expect(page.get_by_role("heading", name="Log in to dep2p")).to_be_visible()
