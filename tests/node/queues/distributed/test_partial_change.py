"""The error of a change that only some shards have carried out."""

from dep2p.errors import NotMemberError
from dep2p.node.queues.distributed.partial_change import with_what_is_done
from dep2p.protocols.queues.admin import MessageCount


def test_the_removal_of_a_shards_member_stays_a_removal():
    removal = NotMemberError("bakery was removed")
    removal.is_removal = True
    error = with_what_is_done(removal, "the dead letters", "deleted", {0: MessageCount(messages=2)})
    assert isinstance(error, NotMemberError) and error.is_removal
    assert str(error).startswith("the dead letters (2) of partition 0 are already deleted")
