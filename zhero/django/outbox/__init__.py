"""The Django app that has the table of the outbox. Add `"zhero.django.outbox"` to `INSTALLED_APPS`, and migrate."""
