"""The four times by which a node tells a restart from an end. Only time can: a program that ends may be back or not."""

from typing import Final

SHUTDOWN_S: Final = 15.0
"""A subscription that ends this shortly before its node has ended with the node.

A machine stops its programs first, and a sleeping device stops its node right after its script.
"""
RETURN_S: Final = 60.0
"""A supervisor starts a program again within this time, and a subscription that outlasts it is a service's.

Do not raise it for deploys: receipts wait this long for the programs of a node that has just started.
"""
DEPLOY_S: Final = 300.0
"""New messages are kept this long for a service or a group that has ended.

Real deploys take minutes. Any longer, and a removed service would cost its link and its disk for no one.
"""
REST_S: Final = 3_600.0
"""What an ended subscription has left unhandled waits this long, and is then listed as failed.

That lets someone notice and repair a service. Any longer, and the next program to subscribe would run old commands.
"""
SUBSCRIBE_COMMAND: Final = "dep2p subscribe"
"""The program's name under which that command keeps its seat."""
