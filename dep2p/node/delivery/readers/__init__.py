"""Who reads which topics, and what becomes of waiting messages when readers come and go."""
