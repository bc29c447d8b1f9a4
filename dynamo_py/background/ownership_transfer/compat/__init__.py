"""Migrations of the placement in clusters that older releases have created.

`zone_switch` spreads replicas evenly over few zones. `regrouping` moves old keys of sorted buckets.
"""
