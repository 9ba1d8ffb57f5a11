"""The links of other members: each message is checked, taken once, and answered."""
