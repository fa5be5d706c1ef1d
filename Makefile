# Each target installs what it needs through ./dev, which also works without make.
# `make help` lists the targets. Pass options in ARGS:
#   make test ARGS="-k relay -x"
ARGS ?=

.PHONY: help demo test test-slow test-all coverage check bench chaos up down doctor setup lock record-histories record-events

help demo test test-slow test-all coverage check bench chaos up down doctor setup lock record-histories record-events:
	@./dev $@ $(ARGS)
