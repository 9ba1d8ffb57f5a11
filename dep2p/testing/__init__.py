"""Public test tools: nodes on a network in memory, a TCP proxy with faults, a simulator of whole pub/sub networks.

Names load on first use, so that the simulator needs no I/O library.
"""

from typing import TYPE_CHECKING

from dep2p.base.loading.lazy_names import lazy_names

if TYPE_CHECKING:  # the list of public names; run `make generate` after a change
    from dep2p.gossipsub.effects import Effect as Effect
    from dep2p.gossipsub.effects import Lane as Lane
    from dep2p.gossipsub.effects import Send as Send
    from dep2p.gossipsub.rpc import Rpc as Rpc
    from dep2p.testing.memory import MemoryConnection as MemoryConnection
    from dep2p.testing.memory import MemoryHost as MemoryHost
    from dep2p.testing.memory import MemoryNetwork as MemoryNetwork
    from dep2p.testing.memory import MemoryStream as MemoryStream
    from dep2p.testing.memory_realm import MemoryRealm as MemoryRealm
    from dep2p.testing.nodes import open_nodes as open_nodes
    from dep2p.testing.proxy import FaultProxy as FaultProxy
    from dep2p.testing.simulator.attacks import Attack as Attack
    from dep2p.testing.simulator.attacks import Stage as Stage
    from dep2p.testing.simulator.attacks import Sybil as Sybil
    from dep2p.testing.simulator.faults import Churn as Churn
    from dep2p.testing.simulator.faults import Partition as Partition
    from dep2p.testing.simulator.simulator import Report as Report
    from dep2p.testing.simulator.simulator import Scenario as Scenario
    from dep2p.testing.simulator.simulator import Simulation as Simulation
    from dep2p.testing.simulator.simulator import simulate as simulate
    from dep2p.testing.simulator.topology import Latency as Latency
    from dep2p.testing.virtual_time import run_seeded as run_seeded


if not TYPE_CHECKING:
    __getattr__ = lazy_names(__name__)
