"""The rules that both nodes and clients apply: settings, rights, schemas and placement.

A module belongs here if both sides have to come to the same answer. It may import `protocol` and `base`, and the rows
below its own:

    lag  schemas  security
    celery_layout  kafka  mqtt  placement  queue_settings
    topics
"""
