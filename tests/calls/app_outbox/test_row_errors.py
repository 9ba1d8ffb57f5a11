"""Relays of 0.16.0 share an outbox's table, so the column ``error`` keeps their texts."""

from dep2p.calls.app_outbox.away_shards import AwayShard, OutboxRefusal
from dep2p.calls.app_outbox.row_errors import decode_wait, encode_refusal, encode_wait


def test_a_wait_for_a_shard_has_the_text_of_0_15_0():
    stored = f"waits for its shard ({'0a' * 16}): PeerNotFoundError: no route (twice): given up"
    shard = decode_wait("jobs", "1 ann 7", stored)
    assert (shard.publisher, shard.why) == (b"\n" * 16, "PeerNotFoundError: no route (twice): given up")
    assert encode_wait(shard) == stored


def test_the_next_relay_finds_the_rows_of_a_long_reason_by_the_same_text():
    stored = encode_wait(AwayShard("jobs", "1 ann 7", bytes(16), "x" * 900))
    assert len(stored) < 600 and encode_wait(decode_wait("jobs", "1 ann 7", stored)) == stored


def test_a_refusal_has_the_text_of_0_15_0():
    assert encode_refusal(OutboxRefusal("QueueNotFoundError", "no jobs")) == "QueueNotFoundError: no jobs"
    waits = OutboxRefusal("QueueNotFoundError", "no jobs", awaits_queue=True)
    assert encode_refusal(waits) == "QueueNotFoundError: waits for its queue: no jobs"
