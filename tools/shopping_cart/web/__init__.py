"""The web demo of the cart: two devices, four real nodes, and a network that the user can cut."""
