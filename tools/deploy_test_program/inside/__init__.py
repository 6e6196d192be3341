"""What runs in the containers of the test: its workers, and the people who use them."""
