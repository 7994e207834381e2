"""Calls that wait for the commit of the application's transaction, and the inbox that keeps them."""
