"""Programs that the tests run in a subprocess, with the code of a chosen release."""
