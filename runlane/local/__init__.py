"""Running Runlane on one machine: embedded servers, the lab network and the doctor."""
