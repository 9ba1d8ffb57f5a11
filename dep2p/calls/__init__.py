"""The calls that `Node` and `Client` both offer: their signatures, and the code that runs in the calling program."""
