"""The earlier import path of two public functions."""

from dep2p.calls.app_outbox.app_outbox import create_outbox, publish_in

__all__ = ["create_outbox", "publish_in"]
