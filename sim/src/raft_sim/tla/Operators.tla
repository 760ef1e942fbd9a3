---- MODULE Operators ----
\* The spec imports these operators from TLA+'s CommunityModules, which have no Maven release.
\* scripts/long/tla gives TLC this module in their place.
EXTENDS Integers, Sequences, Bags

Max(numbers) == CHOOSE n \in numbers : ~\E other \in numbers : other > n
Min(numbers) == CHOOSE n \in numbers : ~\E other \in numbers : other < n
ToSet(list) == {list[n] : n \in 1..Len(list)}
IsPrefix(short, long) == Len(short) <= Len(long) /\ \A n \in 1..Len(short) : short[n] = long[n]
BagAdd(bag, item) == bag (+) SetToBag({item})

\* These two return the first and the last position that matches, or 0 if none does.
SelectInSeq(list, Matches(_)) ==
    LET found == {n \in 1..Len(list) : Matches(list[n])} IN IF found = {} THEN 0 ELSE Min(found)
SelectLastInSubSeq(list, first, last, Matches(_)) ==
    Max({0} \cup {n \in first..last : Matches(list[n])})

\* NB: The spec expects the item as the first argument of Add here, and as the second in FoldBag.
FoldSeq(Add(_, _), start, list) ==
    LET upTo[n \in 0..Len(list)] == IF n = 0 THEN start ELSE Add(list[n], upTo[n - 1])
    IN upTo[Len(list)]

FoldBag(Add(_, _), start, bag) ==
    LET RECURSIVE Over(_)
        Over(rest) ==
            IF DOMAIN rest = {} THEN start
            ELSE LET item == CHOOSE any \in DOMAIN rest : TRUE
                 IN Add(Over(rest (-) SetToBag({item})), item)
    IN Over(bag)
====
