"""Workers that follow their channel from one copy of a capture to another."""
