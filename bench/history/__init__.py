"""The history check: three nodes and their programs under restores, kills, flipped bits and clock steps."""
