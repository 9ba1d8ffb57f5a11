"""Chooses the lane of each copy of a publish, so that it keeps its order and a stuck reader blocks no other."""
