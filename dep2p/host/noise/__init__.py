"""The protocol /noise: codec and handshake without I/O, and the session on the socket."""

from dep2p.host.libp2p_import import import_libp2p

import_libp2p()  # before a module of this package imports the whole library, which no installation has
