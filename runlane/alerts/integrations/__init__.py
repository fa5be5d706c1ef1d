"""Event delivery to webhooks, chat services and issue trackers.

Terms:
    delivery: One message to one integration, with the attempts to send it.
    digest: A delivery that summarizes many similar events.
"""
