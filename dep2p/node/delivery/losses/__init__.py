"""Tracks the messages that will never arrive: lists them for the operator, and reports them to readers as gaps."""
