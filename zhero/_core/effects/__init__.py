"""What a round of the engine produces, and the work that it leaves for the next round."""
