"""The table of readers: who reads which topics, how that spreads, and whether this node knows it yet."""
