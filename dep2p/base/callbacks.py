"""What an object that has ended keeps in place of its owner's callback.

A bound method holds its object, so an owner and the part that calls it back form a cycle. Only a scan of all objects
frees an old cycle, and that pauses the node. A part therefore lets go of its callbacks when it ends.
"""


def ignore(*_arguments: object) -> None:
    """Do nothing."""
