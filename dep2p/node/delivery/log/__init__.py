"""The log, which users know as the outbox: keeps each message until its readers have it or its loss is reported."""
