"""The ledger of a realm in a running node: its streams, its file, and the calls of an admin."""
