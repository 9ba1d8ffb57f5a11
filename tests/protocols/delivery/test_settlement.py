"""What a receiver does with a published message, as a table."""

import pytest

from dep2p.protocols.delivery.records import CopyPurpose
from dep2p.protocols.delivery.settlement import MessageFacts, ReceiverStep, TopicFacts, next_step

TABLE = """
has_outcome is_job                        |                                     | REPEAT_OUTCOME
is_job is_from_client                     | is_subscribed can_store             | OFFER_TO_GROUP
ONLY_CAPTURES is_kept                     | knows_programs is_subscribed        | CONFIRM
ONLY_CAPTURES                             | knows_programs is_subscribed        | REJECT
is_kept                                   |                                     | CONFIRM
is_kept is_refused                        |                                     | OFFER_TO_PROGRAMS
is_kept                                   | knows_programs                      | OFFER_TO_PROGRAMS
                                          | is_subscribed can_store             | OFFER_TO_PROGRAMS
is_from_client                            | is_subscribed can_store             | STORE_FOR_PROGRAMS
is_from_client                            | has_seat can_store                  | STORE_FOR_PROGRAMS
is_from_client                            | is_returning can_store              | STORE_FOR_PROGRAMS
is_from_client                            | was_read is_stopping can_store      | STORE_FOR_PROGRAMS
is_from_client                            | was_read is_overdue can_store       | STORE_FOR_PROGRAMS
is_from_client                            | was_read can_store                  | OFFER_TO_PROGRAMS
is_from_client                            | is_subscribed                       | OFFER_TO_PROGRAMS
is_from_client has_reached_programs       | is_subscribed can_store             | OFFER_TO_PROGRAMS
is_from_client is_for_programs            | is_subscribed can_store             | OFFER_TO_PROGRAMS
was_offered                               |                                     | WAIT_FOR_PROGRAM
was_offered is_kept                       | is_returning                        | WAIT_FOR_PROGRAM
was_offered is_kept                       | was_read is_stopping                | WAIT_FOR_PROGRAM
was_offered is_kept was_returned          | was_read                            | WAIT_FOR_PROGRAM
was_offered is_kept was_returned          |                                     | RELEASE
was_offered is_kept                       | was_read is_overdue                 | RELEASE
was_offered is_refused                    | is_returning                        | WAIT_FOR_PROGRAM
was_offered is_refused is_unreadable      | is_returning                        | RELEASE
was_offered is_from_client                | was_read                            | RELEASE
was_offered is_from_client                | is_overdue                          | RELEASE_AS_LOST
was_offered is_from_client is_for_programs            | was_read                | WAIT_FOR_PROGRAM
was_offered is_from_client is_for_programs ONLY_SEATS | was_read                | RELEASE
was_offered has_reader_departed           | is_captured                         | ASK_AGAIN
was_offered has_reader_departed           |                                     | REJECT_FOR_DEPARTURE
was_offered has_reader_departed           | was_read                            | WAIT_FOR_PROGRAM
"""
"""What is true of the message, what is true of its topic here, and the step."""
ROWS = [[cell.strip() for cell in line.split("|")] for line in TABLE.strip().splitlines()]


def facts(cell):
    return dict(("purpose", CopyPurpose[word]) if word.isupper() else (word, True) for word in cell.split())


@pytest.mark.parametrize(("message", "topic", "step"), ROWS)
def test_next_step(message, topic, step):
    assert next_step(MessageFacts(**facts(message)), TopicFacts(**facts(topic))) is ReceiverStep[step]


def test_the_table_has_every_step():
    assert {step for _message, _topic, step in ROWS} == set(ReceiverStep.__members__)
