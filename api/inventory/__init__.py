"""The API for hosts, services, URLs, findings and screenshots."""
