"""Administrative requests between nodes of different releases."""

import pytest

from dep2p.errors import ProtocolError, QueueNotFoundError
from dep2p.protocols.queues.admin import CreateChannel, DescribeQueue
from dep2p.protocols.queues.wire.admin import decode_admin, explained_refusal, parse_request


def test_optional_fields_of_a_later_release_do_not_refuse_a_request():
    payload = b'{"op": "info", "queue": "jobs", "extensions": {"detail": 2}}'
    assert parse_request(decode_admin(payload)) == DescribeQueue(queue="jobs")


def test_a_field_is_also_read_where_wire_level_16_sends_it():
    payload = b'{"op": "create_channel", "queue": "jobs", "channel": "red", "extensions": {"drop_unmatched": true}}'
    assert parse_request(decode_admin(payload)) == CreateChannel(queue="jobs", channel="red", drop_unmatched=True)


@pytest.mark.parametrize(
    ("payload", "name"),
    [(b'{"op": "compact", "queue": "jobs"}', "compact"), (b'{"op": "info", "queue": "jobs", "detail": 2}', "detail")],
)
def test_a_broker_that_lacks_an_operation_or_a_field_is_named_as_too_old(payload, name):
    with pytest.raises(ValueError, match=name) as refusal:
        parse_request(decode_admin(payload))
    text = str(explained_refusal(ProtocolError(str(refusal.value))))
    assert "too old" in text
    assert name in text


@pytest.mark.parametrize("error", [ProtocolError("info: the field 'queue' is missing"), QueueNotFoundError("no queue")])
def test_other_refusals_stay_as_they_are(error):
    assert explained_refusal(error) is error
