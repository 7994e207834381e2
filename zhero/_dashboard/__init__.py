"""The dashboard, metrics and health probes. `site.py` handles the requests, and `static/` is the page."""
