"""The pure rules of a run, which the server and the test fixture share. Private to Runlane."""
