"""Damages the files of nodes at random, and checks that the damage is reported or healed."""
