"""The booking example under the name that the recipes give to gunicorn: `app:app`."""

from examples.bookings.app import app

__all__ = ["app"]
