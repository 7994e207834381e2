"""The application under test. The rig copies this package into each release, where it is imported as `shop`."""
