"""The pages of values, folders, roles, batches and MQTT sessions, and every page while a shard's member is down."""

import re
import shlex
import socket
import subprocess
import sys

import pytest
from playwright.sync_api import expect

from dep2p import JobError, Realm
from dep2p.calls import durable_retries
from tests.daemon.dashboard.browser_setup import click, submit
from tests.daemon.dashboard.pair_setup import confirm, logged_calls, look, reject_all, row_of
from tests.daemon.dashboard.scene import MARKUP, until
from tests.daemon.dashboard.views import show
from tests.daemon.mqtt.world import connect_packet, packet, string

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


def run(daemon, *words):
    command = [sys.executable, "-m", "dep2p", "--data-dir", daemon.data_dir, *words]
    return subprocess.run(command, text=True, capture_output=True, stdin=subprocess.DEVNULL, check=False)


def cell(page, table, row, title):
    return row_of(page, table, row).locator(f"[data-title='{title}']")


def advised(page):
    return [shlex.split(each)[1:] for each in page.locator(".page code.command").all_inner_texts()]


def test_values_are_listed_filtered_set_and_deleted(pair, ann, web, log_in):
    prices = web.values("prices", float, realm="zoo")
    prices.set("tea", 1.2, expiry_s=7_200)
    prices.set("note", 2.0)
    with socket.create_connection(("127.0.0.1", pair.mqtt_port)) as device:
        device.sendall(connect_packet("bed") + packet(0x31, string("sensors/bed-1/temp") + b"\0" + MARKUP.encode()))
        until(lambda: ann.retained("sensors.>", realm="zoo"), "the device's value is stored")
    page = log_in(pair.ann)
    show(page, "values?realm=zoo", "MQTT: sensors/bed-1/temp")
    expect(cell(page, "Values", "sensors.bed-1.temp", "Value")).to_have_text(MARKUP)
    expect(cell(page, "Values", "prices.tea", "Writer")).to_contain_text("web-1")
    expect(cell(page, "Values", "prices.tea", "Expires in")).to_contain_text(re.compile("1h 5|2h"))
    look(page, "values")
    for text, table, topics in (("sensors/#", "Values of sensors.>", 1), ("prices", "Values", 2)):
        page.get_by_role("searchbox").fill(text)
        expect(page.get_by_role("table", name=table, exact=True).locator("tbody tr")).to_have_count(topics)
    click(page, "Set a value")
    for name, text in (("topic", "prices/eggs"), ("data", "2")):
        page.get_by_role("dialog").locator(f"[name={name}]").fill(text)
    click(page.get_by_role("dialog"), "Set a value")
    expect(page.locator(".outcome")).to_contain_text("write prices.eggs")
    for text, said in (("1,90", "would lose"), ('"cheap"', "would lose"), ("1.90", "Set prices.tea.")):
        click(page, "Set prices.tea")
        page.get_by_role("dialog").get_by_label("Value").fill(text)
        click(page.get_by_role("dialog"), "Set")
        expect(page.locator(".outcome")).to_contain_text(said)
    confirm(page, "Delete prices.note", "Delete")
    expect(page.locator("tbody tr")).to_have_count(1)
    until(lambda: (prices.get("tea"), prices.get("note")) == (1.9, None), "the other member has both changes")
    assert "1.90" not in logged_calls(pair.ann)
    show(page, "live-topics?realm=zoo", "Topics with messages")
    submit(page, "Follow a pattern", pattern="sensors/#")
    expect(page.locator(".page")).to_contain_text("This node subscribes to")
    ann.publish("sensors.bed-2.temp", b"30.5", realm="zoo")
    expect(page.get_by_role("heading", name="Topics with messages")).to_contain_text("1")


def test_a_shared_folder_shows_who_is_behind(pair, ann, web, log_in, tmp_path):
    (tmp_path / "dist").mkdir()
    (tmp_path / "dist/index.html").write_text("one")
    page = log_in(pair.ann)
    with web.follow_folder("signs", tmp_path / "signs", realm="zoo") as versions:
        ann.share_folder("signs", tmp_path / "dist", realm="zoo")
        version = next(versions).id
        show(page, "values?realm=zoo", f"Version {version}: 0 of 1 follower behind")
    ann.publish("folders.signs.members.old", {"version": "earlier"}, realm="zoo", retain=True)
    expect(cell(page, "Followers of signs", "old", "State")).to_have_text("behind")
    expect(page.locator(".page")).not_to_contain_text("folders.signs")
    look(page, "folders")


def test_a_role_says_what_it_ends_and_widens_no_rights(pair, ann, log_in):
    queues, page = ann.queues.of("zoo"), log_in(pair.ann)
    queues.create("bills", {"partitions": 1}, nodes=[pair.web_id])
    refused = run(pair.ann, "realm", "admit", "web-1", "--role", "reader", "--realm", "zoo")
    assert refused.returncode and "of the queue 'bills'" in refused.stderr
    show(page, "members?filter=zoo", "web-1")
    dialog = page.get_by_role("dialog")

    def make_reader(name):
        click(page, f"Set role of {name}")
        dialog.get_by_role("combobox").select_option("reader")
        click(dialog, "Set role")

    make_reader("web-1")
    expect(dialog).to_contain_text(re.compile("This cuts off partition .*bills.*queue move"))
    look(page, "role-holder")
    click(dialog, "Set role")
    expect(page.locator(".outcome")).to_contain_text("web-1 has the role reader.")
    show(page, "overview", "because web-1 lacks the right queue-host:bills")
    show(page, "queue?realm=zoo&name=bills", "because web-1 lacks the right")
    (remedy,) = [each for each in advised(page) if each[:2] == ["realm", "admit"]]
    assert run(pair.ann, *remedy).returncode == 0
    until(lambda: not queues.info("bills").away, "the shard works again")
    queues.publish("bills", b"bill")
    assert (
        run(pair.ann, "realm", "admit", "web-1", "--role", "member", "--all-rights", "--realm", "zoo").returncode == 0
    )
    queues.delete("bills")

    pair.ann.post("/v1/realms/zoo/certificates", {"peer": pair.web_id, "rights": ["subscribe:a.>", "publish:a.>"]})
    show(page, "members?filter=zoo", "rights: publish:a.>, subscribe:a.>")
    make_reader("web-1")
    expect(page.locator(".outcome")).to_contain_text("has the role reader, with the rights: subscribe:a.>.")
    look(page, "rights")
    assert (
        run(pair.ann, "realm", "admit", "web-1", "--role", "member", "--all-rights", "--realm", "zoo").returncode == 0
    )


def test_a_member_has_the_name_of_each_realm_and_an_invite_is_copied(pair, log_in):
    page = log_in(pair.ann)
    pair.ann.post("/v1/realms/farm/certificates", {"peer": pair.web_id, "name": "barn"})
    for realm in ("zoo", "farm"):
        pair.ann.post("/v1/deliveries", {"peer": pair.web_id, "realm": realm, "name": f"to-{realm}", "data": ""})
    show(page, "outbox", "to-farm")
    for realm, name in (("zoo", "web-1"), ("farm", "barn")):
        expect(cell(page, "Waiting messages", f"to-{realm}", "Peer").locator("bdi")).to_have_text(name)
    assert re.search(r"EXPIRES.*\n.* (29d 23h|30d) ", run(pair.ann, "outbox", "ls").stdout)
    for failed in (False, True):
        pair.ann.post("/v1/outbox/drop", {"all": True, "failed": failed})
    pair.ann.post("/v1/realms/farm/certificates", {"peer": pair.web_id, "name": "web-1"})
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    show(page, "realms", "governed")
    confirm(page, "Invite to zoo", "Invite")
    click(page, "Copy")
    expect(page.get_by_role("button", name="Copied")).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == page.locator(".secret").inner_text()


def test_a_set_aside_message_is_read_whole(pair, ann, web, log_in, monkeypatch):
    monkeypatch.setattr(durable_retries, "_PATIENCE_S", 0.0)
    queues, body = ann.queues.of("zoo"), "x" * 70 + " the difference"
    queues.create("meters", {"capture": "meters.>"})

    @web.on_message("meters.>", realm="zoo", durable="billing")
    def store(message):
        raise ValueError("unreadable")

    web.handlers_ready()
    ann.publish_reliably("meters.a", body, realm="zoo", headers={"unit": "kWh"})
    page = log_in(pair.ann)
    show(page, "queues", "readers failing")
    show(page, "set-aside?name=meters&realm=zoo&durable=billing", "in the log of the program on web-1")
    expect(cell(page, "Set aside", "meters.a", "Sender")).to_contain_text(pair.ann_id[-6:])
    click(page, "Read it all")
    expect(cell(page, "Set aside", "meters.a", "Payload")).to_contain_text(re.compile(f'{body}.*unit: "kWh"'))
    look(page, "set-aside-whole")
    assert "/browse" in logged_calls(pair.ann) and "kWh" not in logged_calls(pair.ann)
    queues.delete("meters")


def test_a_batch_leads_to_its_dead_letters_is_cancelled_and_stays_visible(pair, ann, web, log_in):
    queues = ann.queues.of("zoo")
    queues.create("films", {"partitions": 2}, nodes=[pair.ann_id, pair.web_id])
    page = log_in(pair.ann)
    with web.queues.at(pair.ann_id, realm="zoo").queue("films").submit_many([b"frame"] * 4, name="intro") as batch:
        until(lambda: queues.info("films").messages == 4, "the jobs are submitted")
        reject_all(queues, "films", 1)
        show(page, "queue?realm=zoo&name=films", "1 of 4 ended")
        look(page, "batch-open")
        page.get_by_role("link", name="1 failed in intro").click()
        expect(page.get_by_role("table", name="Dead letters")).to_contain_text("no such user")
        page.go_back()
        confirm(page, "Cancel its jobs of intro", "Cancel its jobs")
        assert all(isinstance(job.exception(), JobError) for job in batch)
    until(lambda: not queues.info("films").batches, "its submitter has deleted it")
    page.reload()
    expect(row_of(page, "Batches", "intro")).to_contain_text(re.compile("cancelled4 of 4 ended"))
    queues.delete("films")


def test_an_mqtt_session_shows_all_filters_is_named_by_its_finding_and_is_ended(pair, ann, log_in):
    filters = b"".join(string(f"plant/{number}/#") + b"\0" for number in range(6))
    page = log_in(pair.ann)
    with socket.create_connection(("127.0.0.1", pair.mqtt_port)) as device:
        device.sendall(connect_packet("pump 7", properties=b"\x27" + (200).to_bytes(4)))  # its largest packet
        device.sendall(packet(0x82, b"\0\1\0" + filters))
        show(page, "mqtt", "and 3 more")
        page.get_by_role("link", name="and 3 more").click()
        expect(page.get_by_role("table", name="Subscriptions of pump 7").locator("tbody tr")).to_have_count(6)
        show(page, "mqtt-subscriptions?filter=plant/5", "pump 7")
        expect(page.locator("tbody tr")).to_have_count(1)
        look(page, "mqtt-subscriptions")
        ann.publish("plant.5.log", bytes(1_000), realm="zoo")
        show(page, "overview", "lately for 'pump 7'")
        page.get_by_role("link", name="lately for 'pump 7'").click()
        expect(page.get_by_role("searchbox")).to_have_value("pump 7")
        look(page, "mqtt-client")
        confirm(page, "End the session of pump 7", "End")
        expect(page.locator(".outcome")).to_contain_text("Ended the session of pump 7")
    assert "pump 7" not in [each["client_id"] for each in pair.ann.get("/v1/mqtt/clients")["clients"]]


def test_every_page_marks_the_counts_that_lack_a_shard_and_its_commands_run(pair, ann, log_in):
    queues, page = ann.queues.of("zoo"), log_in(pair.ann)
    shard = queues.create("orders", {"partitions": 2}, nodes=[pair.ann_id, pair.web_id]).info().shards[0].shard
    queues.create("remote", {"partitions": 1}, nodes=[pair.web_id])
    queues.publish("remote", b"job")
    for number in range(12):
        queues.publish("orders", b"order", key=str(number))
    here = queues.info(shard).messages
    reject_all(queues, "orders", 12)
    reject_all(queues, "remote", 1)
    queues.publish_many("remote", [b"job"] * 20)
    with queues.queue("orders").submit_many([b"job"] * 8, name="nightly"):
        until(lambda: queues.info("orders").messages == 8, "the jobs are submitted")
    show(page, "overview", "13 dead letters in orders")
    expect(page.locator(".page")).to_contain_text(re.compile(r"without a consumer in .*remote \(channel workers\)"))
    commands = advised(page)
    for words in commands:
        assert "replay" in words or run(pair.ann, *words).returncode == 0, words
    show(page, "queues", "remote")
    expect(page.locator("tbody tr").first).to_contain_text("remote")  # it has the most waiting, all on web-1
    show(page, f"queue?realm=zoo&name={shard}", "This shard's parts of batches")
    pair.web.end()
    try:
        show(page, "overview", f"At least {here} dead letter")
        expect(page.locator(".figure").filter(has_text="Dead letters").locator("strong")).to_have_text(f"{here}+")
        expect(page.get_by_role("navigation").get_by_role("link", name="Dead letters")).to_contain_text(f"{here}+")
        look(page, "overview-partial")
        commands = advised(page)
        for address, table, rows in (
            ("queues?filter=unreachable", "Queues on this node", {"orders": here, "remote": 0}),
            ("dead-letters", "Channels with dead letters", {"orders": here, "remote": 0}),
            ("queue?realm=zoo&name=orders", "Channels", {"workers": here}),
            ("channel?realm=zoo&name=orders&channel=workers", "Channel", {"+": here}),
        ):
            show(page, address, f"{here}+")
            for row, dead in rows.items():
                expect(cell(page, table, row, "Dead")).to_have_text(f"{dead}+")
            if "name=" in address:
                expect(page.get_by_role("alert")).to_contain_text("leave out 1 unreachable partition")
            look(page, f"{address.partition('?')[0]}-partial")
            commands += advised(page)
        show(page, "queue?realm=zoo&name=orders", "partly unknown")
        show(page, "letters?realm=zoo&name=orders&channel=workers", "leave out 1 unreachable partition")
        expect(page.get_by_role("table", name="Dead letters").locator("tbody tr")).to_have_count(here)
        page.get_by_label("Select this page").check()
        click(page, f"Replay {here} selected")
        expect(page.locator(".outcome")).to_contain_text(f"Replayed {here} dead letter")
        routes = {tuple(words) for words in commands if words[0] == "queue"}
        assert routes and all(run(pair.ann, *words).returncode == 0 for words in routes), routes
        show(page, "members?filter=zoo", "web-1")
        click(page, "Remove web-1")
        expect(page.get_by_role("dialog")).to_contain_text("web-1 does not answer, so it may store")
    finally:
        pair.start_web_again()
    for name in ("orders", "remote"):
        queues.delete(name)


def test_an_open_realm_invites_with_a_role_and_a_removed_machine_is_marked(pair, ann, log_in):
    ann.join_realm(Realm.generate("club"))
    ann.governance("club").rotate()
    page = log_in(pair.ann)
    show(page, "realms", "club")
    click(page, "Invite to club")
    page.get_by_role("dialog").get_by_label("Role").select_option("reader")
    click(page.get_by_role("dialog"), "Invite")
    expect(page.locator(".secret")).to_be_visible()
    assert [each.role for each in ann.governance("club").ledger().invites] == ["reader"]
    ann.governance("farm").remove("web-1")
    pair.web.post("/v1/peers", {"addr": pair.ann.get("/v1/status")["listen"][0]})  # it is still in zoo
    show(page, "peers", "removed from farm")
