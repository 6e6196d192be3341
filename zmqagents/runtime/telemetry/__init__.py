"""What a process counts about itself, and the forms in which that leaves it."""
