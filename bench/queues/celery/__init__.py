"""Celery on zbroker beside Celery on Redis: `python -m bench queues celery`."""
