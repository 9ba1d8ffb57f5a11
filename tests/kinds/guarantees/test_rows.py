"""Each row of the tables of losses in docs/reference/guarantees.md names a test in virtual time."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[2]
PAGE = TESTS.parent / "docs/reference/guarantees.md"
# By file: words from the first cell of a row, and how the name of its test begins.
ROWS = {
    "kinds/guarantees/test_losses.py": {
        "[`publish`, `notify`]": "a_plain_publish_misses_a_stopped_program",
        "[`publish_reliably`]": "a_message_waits_for_an_absent_capture",
        "the subscriber's program is stopped": "a_plain_publish_misses_a_stopped_program",
        "the subscriber runs, but": "a_plain_publish_during_an_outage",
        "the message is [too large]": "a_plain_publish_that_is_too_large",
        "the capture is unreachable": "a_message_waits_for_an_absent_capture",
        "the reader stays away": "a_durable_name_gets_all",
        "the reader's handler raises": "a_durable_handler_gives_a_message_up",
        "a disk or a buffer reaches": "a_full_history_drops",
        "it is [too large]": "a_message_that_is_too_large_for_the_capture",
        "its sender or its capture loses": "a_lost_right_fails",
        "its reader loses": "a_reader_that_loses_its_right",
        "Its node is cut off": "an_offline_subscriber_is_a_reader",
        "Its program is stopped": "a_service_gets_its_backlog_within_five_minutes_and_a_gap_later",
        "Its handler raises": "a_handler_that_raises_fails_the_receipt",
    },
    "simulation/failures/test_durable_handlers.py": {"has a durable handler": "a_key_waits_for_its_failed_message"},
    "simulation/deadlines/test_telling.py": {
        "| the sender": "a_receipt_says_unrun_only",
        "| a subscription": "a_slow_loop_gets_each_reading_or_a_gap",
        "| a channel": "a_worker_leaves_a_dead_letter_of_a_late_job",
        "| the operator": "only_a_short_command_that_no_capture_has_missed",
        "the reader has not begun it": "a_durable_name_gets_a_history_gap",
    },
    "simulation/failures/test_dying_programs.py": {
        "| keeps dying on it": "a_deadly_message_is_named_and_fails",
        "embeds its node": "the_sender_names_the_message_that_kills_a_program_with_its_embedded_node",
    },
    "node/delivery/programs/test_gateways.py": {
        "Its connection to the daemon breaks": "a_subscriber_whose_connection_broke"
    },
    "simulation/test_slow_readers.py": {"takes no message for ten minutes": "receipts_stop_waiting_for_a_subscriber"},
    "node/messaging/test_request_limits.py": {"[`request`": "an_idempotent_request_is_tried_again_and_another_is_not"},
    "node/delivery/test_delivery.py": {"[`send(reliable=True)`]": "after_a_crash_of_the_sender_what_it_accepted"},
    "node/queues/test_hung_consumers.py": {"[`queues.publish`]": "messages_that_a_live_handler_ignores"},
    "calls/state/test_values.py": {"[`values(name).set`]": "a_view_gets_differences_works_offline"},
    "calls/state/test_folders.py": {"[`share_folder`]": "a_version_is_whole_costs_its_changes"},
    "calls/files/test_continuing.py": {"[`send_file`]": "a_transfer_outlasts_a_restart_of_the_receiver"},
    "node/delivery/programs/test_restart_rules.py": {
        "12:04": "a_deploy_of_four_minutes_misses_nothing",
        "12:30": "a_later_return_gets_a_gap_once",
        "14:00": "a_backlog_is_listed_as_failed_after_an_hour",
    },
    "node/pubsub/test_subscriptions.py": {"reads too slowly": "a_full_buffer_drops_the_oldest"},
    "node/delivery/absent/test_transient_readers.py": {
        "for up to five minutes": "a_reader_that_is_back_within_five_minutes",
        "for up to a day": "a_longer_absence_becomes_an_exact_gap",
        "| for longer": "a_gap_is_kept_for_a_day",
    },
    "node/pubsub/test_first_message.py": {
        "is further away": "a_publisher_without_a_direct_connection",
        "over 32 neighbours": "a_node_with_many_neighbours",
        "does not answer": "a_frozen_member_delays_one_subscription",
        "in a long burst": "a_long_burst_stops_waiting",
        "fill half": "a_busy_topic_ends_the_wait",
    },
}


def first_cells():
    tables = [each.splitlines() for each in re.findall(r"(?:^\|.*\n)+", PAGE.read_text("utf-8"), re.MULTILINE)]
    return [row.partition(" | ")[0] for _head, _rule, *rows in tables for row in rows]


def test_each_row_is_listed_once():
    cells, listed = first_cells(), [words for rows in ROWS.values() for words in rows]
    assert [cell for cell in cells if sum(words in cell for words in listed) != 1] == []
    assert len(cells) == len(listed)


def test_each_listed_test_exists():
    for file, rows in ROWS.items():
        source = (TESTS / file).read_text("utf-8")
        assert [name for name in rows.values() if f"def test_{name}" not in source] == []
