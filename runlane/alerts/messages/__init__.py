"""The one description of each event that people read: in chat, email, tickets and the inbox."""
