"""The acknowledged path: from a publisher through its log into another member's capture."""
