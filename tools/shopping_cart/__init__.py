"""A demo application: a shopping cart that never loses an item."""
