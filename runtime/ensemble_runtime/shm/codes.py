"""All codes that processes write into shared memory for each other, and the columns in which they stand."""

# States of a cell, written by its process, and by the supervisor when that process is gone.
STARTING, LOADING, WARMING, READY, FAILED = range(5)
STATE_NAMES = ("Starting", "Loading", "Warming", "Ready", "Failed")

# Columns of a queue entry. In a report the last one holds a code, and for rings that several members share the member's
# index in its upper half. In a fold's that is one more than the index; 0 stands for all members of the fold.
SLOT, FIRST_ROW, ROW_COUNT, ATTEMPTS = range(4)
CODE = ATTEMPTS
MEMBER_SHIFT, CODE_MASK = 16, 0xFFFF

# Codes of a report: what became of a member's rows of a request. 0 in `status` means: not arrived.
ARRIVED, RAISED, BAD_SHAPE, NOT_FINITE, DIED, SKIPPED, UNREACHABLE = range(1, 8)
REASONS = {
    0: "did not answer in time",
    RAISED: "raised an error",
    BAD_SHAPE: "returned a wrong shape",
    NOT_FINITE: "returned NaN or infinity",
    DIED: "died or hung on this request",
    SKIPPED: "was skipped",
    UNREACHABLE: "is out of reach",
}

# Queues of a member, in the order in which cells take from them.
RETRY, HIGH, NORMAL = range(3)

# Words of a batch in the in-flight log: the number of its entries; one more than the tail of the cell's report ring
# before its report, 0 until that is begun; the queue that the entries came from; the index of the first in it.
COUNT, REPORTED, QUEUE, START = range(4)

# Bits of a request's flags, written by the gateway.
ACTIVE, CANCELLED, DISAGREE, INDIVIDUAL = 1, 2, 4, 8
HAS_DEADLINE = 16  # a deadline, at which an answer of some members is enough
TIMED = 32  # cells note when they had its rows
PROPAGATES_TRACE = 64  # its trace context goes on to shards
# Phases of a request, written by the gateway.
OPEN, RESPONDED = 0, 1

# Columns of a control: SLOT, GENERATION, OPERATION. The gateway gave up on a request; its quorum deadline has passed.
GENERATION, OPERATION = 1, 2
CANCEL, EXPIRE = range(1, 3)

# Columns of a completion: SLOT, GENERATION, VERDICT, SETTLED (whether every dispatched row is accounted for). The last
# verdict is the gateway's own: it watches the clock.
VERDICT, SETTLED = 2, 3
NO_VERDICT, DONE, DONE_PARTIAL, DONE_FAILED, TIMED_OUT = range(5)

# Words of what a gateway sends: the generations of its first and last request, the queue, one more than the gateway's
# number (kept only where there are several), and from TAILS on the tail that each member's queue will have then.
FIRST_SENT, LAST_SENT, SENT_TO, SENDER, TAILS = range(5)

# Columns of a cell's counters.
BATCHES, ROWS, BUSY_NANOSECONDS, ERRORS = range(4)

# Words of a remote's counters.
REQUESTS, SENT_BYTES, RECEIVED_BYTES, LOST_CONNECTIONS = range(4)
