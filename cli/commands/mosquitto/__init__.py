"""The parts of `dep2p mqtt import`."""
