"""The API for assets, services, URLs, findings and screenshots."""
