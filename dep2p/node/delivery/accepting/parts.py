"""Names the services of a realm that a new publish needs."""

from collections.abc import Callable

from msgspec import Struct

from dep2p.node.delivery.absent.awaited_crowd import AwaitedCrowd
from dep2p.node.delivery.absent.offline_publishes import OfflinePublishes
from dep2p.node.delivery.absent.subscribers import AbsentReaders
from dep2p.node.delivery.absent.vanished import VanishedReaders
from dep2p.node.delivery.accepting.audience_finder import AudienceFinder
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.programs.intake import ProgramIntake
from dep2p.node.history.capture.service import Captures
from dep2p.node.pubsub.service import PubSub
from dep2p.types import PeerId
lazy from dep2p.node.delivery.absent.spare_copies import SpareCopies


class PublisherParts(Struct, frozen=True):
    """The services that an entry uses."""

    own: PeerId
    log: MessageLog
    pubsub: PubSub
    captures: Captures
    lanes: ReaderLanes
    programs: ProgramIntake
    finder: AudienceFinder
    vanished: VanishedReaders
    absent: AbsentReaders
    unaddressed: OfflinePublishes
    crowd: AwaitedCrowd
    spare: "Callable[[], SpareCopies]"
    """It is made on first use, since only a topic with several captures needs it."""
    is_up: Callable[[PeerId], bool]
