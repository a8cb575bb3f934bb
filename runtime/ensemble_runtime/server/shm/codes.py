"""Codes and column indices of the records that processes exchange through shared memory."""

# States of a cell, written by its process, and by the supervisor when that process is gone.
STARTING, LOADING, WARMING, READY, FAILED = range(5)
STATE_NAMES = ("Starting", "Loading", "Warming", "Ready", "Failed")

# Columns of a queue entry. In a report the last column holds a code, and in rings shared by several members the
# member's index in its upper half. A fused group stores the index plus one; 0 means all of its members.
SLOT, FIRST_ROW, ROW_COUNT, ATTEMPTS = range(4)
CODE = ATTEMPTS
MEMBER_SHIFT, CODE_MASK = 16, 0xFFFF

# Report codes: the result of a member for some rows. 0 in `status` means that they have not arrived.
ARRIVED, RAISED, BAD_SHAPE, NOT_FINITE, DIED, SKIPPED, UNREACHABLE, BAD_VALUE = range(1, 9)
REASONS = {
    0: "did not answer in time",
    # Readers take the first text that a reason starts with, so this one precedes RAISED.
    BAD_VALUE: "raised an error on an input value",
    RAISED: "raised an error",
    BAD_SHAPE: "returned a wrong shape",
    NOT_FINITE: "returned NaN or infinity",
    DIED: "died or hung on this request",
    SKIPPED: "was skipped",
    UNREACHABLE: "is unreachable",
}

# Queues of a member, in the order in which cells take from them.
RETRY, HIGH, NORMAL = range(3)

# Words of a journal in the in-flight log: the number of entries; the tail of the report ring before the report plus one
# (0 until reporting starts); the queue that the entries came from; the index of the first entry in it.
COUNT, REPORTED, QUEUE, START = range(4)

# Bits of a request's flags, written by the gateway.
ACTIVE, CANCELLED, DISAGREE, INDIVIDUAL = 1, 2, 4, 8
HAS_DEADLINE = 16  # a partial response is acceptable at the deadline
TIMED = 32  # cells record the timing of its batches
PROPAGATES_TRACE = 64  # its trace context is propagated to shards
# Phases of a request, written by the gateway.
OPEN, RESPONDED = 0, 1

# Columns of a control message: slot, generation, operation. CANCEL: the gateway has abandoned the request. EXPIRE: its
# quorum deadline has passed.
CANCEL, EXPIRE = range(1, 3)

# Columns of a completion: slot, generation, verdict, settled (whether every dispatched row is accounted for). Only the
# gateway produces TIMED_OUT.
NO_VERDICT, DONE, DONE_PARTIAL, DONE_FAILED, TIMED_OUT = range(5)

# Words of a gateway's intent record: the generations of its first and last request, the queue, the gateway's number
# plus one (only with several gateways), and from TAILS on the tail of each member's queue after the send.
FIRST_SENT, LAST_SENT, SENT_TO, SENDER, TAILS = range(5)

# Columns of a cell's counters.
BATCHES, ROWS, BUSY_NANOSECONDS, ERRORS = range(4)

# Words of a remote's counters.
REQUESTS, SENT_BYTES, RECEIVED_BYTES, LOST_CONNECTIONS = range(4)
