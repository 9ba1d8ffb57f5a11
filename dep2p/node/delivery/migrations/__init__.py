"""Migrates the messages and subscribers that earlier releases have stored in the outbox."""
