"""Starting, inspecting, cancelling and repeating runs."""
