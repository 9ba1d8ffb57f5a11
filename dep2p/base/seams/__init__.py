"""The only ways in which a node reads clocks, draws random numbers and runs work in threads.

`dep2p.testing` replaces all three to run whole nodes from a seed. No setting or environment variable can replace them.
"""
