"""The engine, which creates the components, passes each input to them and runs them in order."""
