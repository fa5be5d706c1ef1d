"""The API for notifications, the rules that create them, and mutes, which suppress them temporarily."""
