"""The collector of a realm's traces. It runs in the program that calls it, so the node only passes bytes on."""
