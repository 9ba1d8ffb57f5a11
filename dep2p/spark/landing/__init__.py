"""Keeps the messages of a queue in a Delta Lake table: the job behind ``dep2p queue land``."""
