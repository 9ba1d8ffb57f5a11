"""Public test tools: nodes on a network in memory, a TCP proxy with faults, a simulator of whole pub/sub networks.

Names load on first use, so that the simulator needs no I/O library.
"""

from dep2p.base.loading.exports import export_names
lazy from dep2p.gossipsub.effects import Effect as Effect
lazy from dep2p.gossipsub.effects import Lane as Lane
lazy from dep2p.gossipsub.effects import Send as Send
lazy from dep2p.gossipsub.rpc import Rpc as Rpc
lazy from dep2p.testing.memory import MemoryConnection as MemoryConnection
lazy from dep2p.testing.memory import MemoryHost as MemoryHost
lazy from dep2p.testing.memory import MemoryNetwork as MemoryNetwork
lazy from dep2p.testing.memory import MemoryStream as MemoryStream
lazy from dep2p.testing.memory_realm import MemoryRealm as MemoryRealm
lazy from dep2p.testing.nodes import open_nodes as open_nodes
lazy from dep2p.testing.proxy import FaultProxy as FaultProxy
lazy from dep2p.testing.simulator.attacks import Attack as Attack
lazy from dep2p.testing.simulator.attacks import Stage as Stage
lazy from dep2p.testing.simulator.attacks import Sybil as Sybil
lazy from dep2p.testing.simulator.faults import Churn as Churn
lazy from dep2p.testing.simulator.faults import Partition as Partition
lazy from dep2p.testing.simulator.simulator import Report as Report
lazy from dep2p.testing.simulator.simulator import Scenario as Scenario
lazy from dep2p.testing.simulator.simulator import Simulation as Simulation
lazy from dep2p.testing.simulator.simulator import simulate as simulate
lazy from dep2p.testing.simulator.topology import Latency as Latency
lazy from dep2p.testing.virtual_time import run_seeded as run_seeded

export_names(globals())
